"""CPU time to give each file of a large folder of photographs its role."""

import tempfile
import time
from io import BytesIO
from pathlib import Path

import numpy as np
from common import CONSOLE, make_parser
from PIL import Image

from ptq4vm.data import VideoMattingDataModule

_ALBUM = 1000


def main() -> None:
    """Print the time for each number of files."""
    parser = make_parser(__doc__)
    parser.add_argument("--files", type=int, nargs="+", default=[10_000, 100_000], help="counts")
    for count in parser.parse_args().files:
        with tempfile.TemporaryDirectory() as folder:
            write_albums(Path(folder), count)
            start = time.process_time()
            _, roles = VideoMattingDataModule(Path(folder)).describe()
            CONSOLE.print(f"{time.process_time() - start:6.1f} s  {roles}", soft_wrap=True)


def write_albums(root: Path, count: int) -> None:
    """Write photographs that all differ, but have few file sizes: the worst case for copies."""
    pictures = []
    for colors in np.random.default_rng(0).integers(0, 256, (7, 4, 4, 3), np.uint8):
        file = BytesIO()
        Image.fromarray(colors).resize((128, 128)).save(file, "JPEG", comment=b"#" * 9)
        pictures.append(file.getvalue())
    for number in range(count):
        path = root / f"album{number // _ALBUM}" / f"IMG_{number}.jpg"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(pictures[number % len(pictures)].replace(b"#" * 9, b"%9d" % number, 1))


if __name__ == "__main__":
    main()
