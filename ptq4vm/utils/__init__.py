"""Utilities for files, processes and the terminal, which know nothing about quantization."""
