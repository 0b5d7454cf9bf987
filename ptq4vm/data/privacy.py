"""Removes what names the user's folders and clips from values that leave the machine."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ptq4vm.utils.digests import short_hash
from ptq4vm.video.listing import is_image, is_video

_CLIP_LISTS = ("held_out", "names")
"""Settings that list names of clips."""
_PLACES = ("root", "data", "evaluation", "videos", "foregrounds", "backgrounds")
"""Settings that name a folder of clips, or a single clip."""


def shareable(settings: Any) -> Any:
    """Return nested settings without names of clips, and with the last part of absolute paths."""
    return _map_texts(hide_clips(settings), _without_folder)


def hide_clips(settings: Any) -> Any:
    """Replace the names of clips in nested settings by hashes, so equal settings stay equal."""
    return _map_texts(settings, _hide_clip)


def _map_texts(value: Any, change: Callable[[str, str], str], setting: str = "") -> Any:
    if isinstance(value, Mapping):
        return {key: _map_texts(item, change, str(key)) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_map_texts(item, change, setting) for item in value]
    if isinstance(value, int) and not isinstance(value, bool) and setting in _CLIP_LISTS:
        value = str(value)  # YAML reads the name 0042 as a number
    if isinstance(value, str | Path):
        return change(str(value), setting.rpartition(".")[2])
    return value


def _without_folder(text: str, setting: str) -> str:
    return Path(text).name if Path(text).is_absolute() else text


def _hide_clip(text: str, setting: str) -> str:
    path = Path(text)
    if setting in _CLIP_LISTS or is_video(path) or (setting in _PLACES and _is_clip(path)):
        return f"#{short_hash({'clip': path.name})[:6]}"
    return text


def _is_clip(path: Path) -> bool:
    """Return whether a path is a file, or a folder of frames."""
    return path.is_file() or any(map(is_image, path.glob("*")))
