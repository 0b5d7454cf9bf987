"""The folder of a Lightning fit: its record, its recipe, and the checkpoint to resume from."""
