"""Settings of quantizers, phases, runs and exports, as frozen, self-validating dataclasses.

This package must not import PyTorch, so that commands report a mistyped option immediately. The
rule also covers ``TYPE_CHECKING`` blocks, because jsonargparse executes them.
"""
