"""The table `claims` of study.py, with the fits of GAC. It has the options of study.py."""

import study
from study_fits import FITS

GAC_FITS = [name for name, fit in FITS.items() if fit.start is not None]


def main() -> None:
    """Run the fits, and write their table."""
    study.main(["claims"], GAC_FITS)


if __name__ == "__main__":
    main()
