"""The files that commands read from a model or a run folder, so that no output replaces them."""

from collections.abc import Iterator
from pathlib import Path

from ptq4vm.model_files import FITS, RECORD
from ptq4vm.utils.walk import find_below

_PATTERNS = (
    "*.safetensors", "*.ckpt", "config.yaml", "hparams.yaml", "run.json", "settings.json",
    "metrics.json", "metrics.csv", "data.csv", "float.json", "noise.json", "verdict.json",
    "speed.json", "probe.json", "quantized.json", "slim.json", ".*.json", "*.frames.json",
    "calibration.jpg", "fits.json", "log.txt", "model.onnx", "judged.json",
)  # fmt: skip


def run_files(place: str | Path) -> Iterator[Path]:
    """Yield a path, and the models and records of the runs below it or around it."""
    path = Path(place)
    yield path
    parents = path.absolute().parents[:2]
    around = [folder for folder in parents for name in (RECORD, FITS) if (folder / name).is_file()]
    for folder in [path, *around] if path.is_dir() else around:
        for file in find_below(folder, "*"):
            if any(map(file.match, _PATTERNS)):
                yield file
