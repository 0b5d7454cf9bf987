"""Measurements of ptq4vm. Run them from the root of the clone: python -m benchmarks.study."""
