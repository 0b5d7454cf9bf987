"""The table `quality` of study.py, with the shipped full fits. It has the options of study.py."""

import study

FULL_FITS = ["biq_w8a8", "biq_w4a8", "biq_w4a4", "brecq", "qdrop", "qdrop_ofa"]


def main() -> None:
    """Run the fits, and write their table."""
    study.main(["quality"], FULL_FITS)


if __name__ == "__main__":
    main()
