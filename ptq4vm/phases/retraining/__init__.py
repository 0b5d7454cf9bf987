"""Retraining: several blocks learn new weights together, for activations of few bits."""
