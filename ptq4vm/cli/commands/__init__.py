"""All commands except Lightning's. Each module is imported only when its command runs."""
