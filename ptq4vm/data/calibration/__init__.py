"""The calibration set: sampling, augmentation, caching and loading of its sequences."""
