"""What all phases need to run as Lightning fits: checks, checkpoints, stops and scores."""
