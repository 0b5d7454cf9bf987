"""Block-wise initial quantization (BIQ): AdaRound, BRECQ and QDrop, one block at a time."""
