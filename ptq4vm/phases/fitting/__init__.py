"""Lightning code shared by all phases: checks, checkpoints, stopping and scoring."""
