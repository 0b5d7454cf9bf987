"""The commands that Lightning defines."""
