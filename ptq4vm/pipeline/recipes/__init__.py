"""`quantize`: the rows of a recipe as fits, then the export, timing and verdict of their models."""
