"""The steps of a `quantize` run, which resume from the run folder."""
