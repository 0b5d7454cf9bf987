"""Argument parsing that the commands share, and short messages for usage errors."""
