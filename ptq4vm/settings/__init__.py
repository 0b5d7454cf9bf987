"""Settings of quantizers, phases, runs and exports, as frozen dataclasses that check themselves.

Nothing here imports PyTorch, so that a command answers a mistyped option at once. That
includes ``TYPE_CHECKING`` blocks, which jsonargparse executes.
"""
