"""The one way to run a fit, from a command or from Python."""
