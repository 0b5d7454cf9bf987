"""Quality of the fits, and the claims of the paper."""
