"""Exported files and the runtimes that execute them, on NumPy arrays."""
