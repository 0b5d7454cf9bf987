"""Global affine calibration (GAC) with optical flow assistance (OFA)."""
