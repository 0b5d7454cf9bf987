"""How a fit stops and resumes: its checkpoints, its fingerprint, and requeues of SLURM."""
