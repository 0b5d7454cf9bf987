"""Time and memory of jobs and exported models, and the error that their speed costs."""
