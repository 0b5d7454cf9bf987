"""What a fit leaves behind: its folder, its record, the scores of its model and its summary."""
