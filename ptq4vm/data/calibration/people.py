"""Reports on the people in the clips. Without people, even a bad model has an error of 0."""

import warnings
from collections import Counter
from collections.abc import Iterable, Sequence

from ptq4vm.data.calibration.sampling import SequencePosition
from ptq4vm.data.scan.files import join_names
from ptq4vm.data.sources.base import ClipSource
from ptq4vm.errors import PTQ4VMError

_FEW_CLIPS = 30
"""Recommended minimum number of clips for a slim decoder or 4-bit activations.

Fewer clips seldom show enough people.
"""


def describe_sequences(
    sources: Iterable[ClipSource], positions: Sequence[SequencePosition], needs_many: bool
) -> list[str]:
    """Return log lines with the number of calibration sequences and of clips they come from.

    Args:
        sources: Sources of the calibration set.
        positions: Locations of the sampled sequences.
        needs_many: Add a line of advice if there are few clips.
    """
    contents = {key: kind for source in sources for key, kind in source.contents().items()}
    counts = Counter(contents.values())
    parts = [f"{count} {kind}{'s' * (count > 1)}" for kind, count in counts.items()]
    used = len({position.source.origin(position.clip) for position in positions})
    sequences = f"{len(positions)} sequence{'s' * (len(positions) > 1)}"
    clips = f"{used} of {len(contents)} clip{'s' * (len(contents) > 1)}"
    lines = [f"data        calibrating on {sequences} from {clips} ({', '.join(parts)})"]
    if counts.keys() == {"built-in photograph"}:
        lines[0] += "; use your own clips: --data.root in a fit, --data in quantize"
    elif 2 * used < len(contents):
        lines.append(
            "            Most clips are left out. To use more, raise --data.num_sequences."
        )
    if needs_many and len(contents) < _FEW_CLIPS:
        lines.append(
            "            These are few for this method. --data.public_people true adds about 35 "
            "people."
        )
    return lines


def require_people(empty: Sequence[str], count: int) -> None:
    """Warn about evaluation clips that show no people.

    Args:
        empty: Names of the clips without people.
        count: Total number of clips.

    Raises:
        PTQ4VMError: No clip shows people.
    """
    if not empty:
        return
    message = f"The float model finds no person in {join_names(empty)}"
    if len(empty) == count:
        raise PTQ4VMError(
            f"{message}, so errors would be 0 for any model. Score clips with people: name them "
            "with --data.held_out."
        )
    warnings.warn(f"{message}. Times camera noise leaves such clips out", stacklevel=2)
