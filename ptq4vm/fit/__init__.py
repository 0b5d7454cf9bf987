"""Lightning's subcommands: fit, validate, test and predict."""
