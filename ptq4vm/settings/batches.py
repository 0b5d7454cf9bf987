"""The two kinds of batch size: of each process, and of all processes together."""

import warnings

BATCH_ARGUMENTS = ("batch_size", "global_batch_size", "steps_per_epoch")
"""Arguments of the datamodule that only a fit takes; `quantize` has them for each phase."""
GLOBAL_BATCHES = ("block_global_batch_size", "gac_global_batch_size")
"""Settings of `quantize` for all processes together. Runs store them only if they are set."""


def choose_global_batch(batch_size: int, global_batch_size: int | None) -> int | None:
    """Return the batch size of all processes together; None if each process has its own.

    A ``batch_size`` takes precedence, so that a program can set it on top of any recipe.
    """
    if batch_size == 1 or global_batch_size is None:
        return global_batch_size
    warnings.warn(
        f"The global batch size {global_batch_size} has no effect, since each process has a batch "
        f"size of {batch_size}. Give only one of them.",
        stacklevel=1,
    )
    return None
