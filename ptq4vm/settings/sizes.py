"""Parsing of frame sizes written as HEIGHTxWIDTH."""

import re

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.frames import require_size


def parse_size(text: str) -> tuple[int, int]:
    """Parse ``288x512`` as (height, width) = (288, 512).

    Raises:
        PTQ4VMError: The text is malformed, or the size is out of range.
    """
    match = re.fullmatch(r"(\d{1,9})x(\d{1,9})", text)
    if match is None:
        raise PTQ4VMError(f"Expected a size as HEIGHTxWIDTH, e.g. 288x512, got {text!r}.")
    size = int(match[1]), int(match[2])
    require_size(*size)
    return size
