import layouts
import numpy as np
import pytest

from ptq4vm.utils.digests import sha256_of


@pytest.fixture
def small_benchmark(script, tmp_path, monkeypatch):
    """Give true_alpha.py two cached scenes of each kind, for clips of three small frames."""
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    footage = tmp_path / "cache/footage"
    rows = {}
    for number in range(2):
        frames = []
        for time in range(4):
            pha = layouts.alpha(time + 3 * number)[..., None] / 255
            frames.append(np.uint8(pha * (200, 90, 60) + (1 - pha) * (30, 200, 40)))
        video = layouts.write_all(footage / f"speaker-{number}.avi", frames)
        rows[video] = ["video", "1", "green 0 100"]
        layouts.write(footage / f"portrait-{number}.png", layouts.picture(number, 128, 160))
        layouts.write(footage / f"portrait-{number}-alpha.png", layouts.alpha(number, 128, 160))
        rows[footage / f"portrait-{number}.png"] = ["photograph", "0", "-"]
        rows[footage / f"portrait-{number}-alpha.png"] = ["alpha", "0", "-"]
    for number in range(3):
        layouts.write(footage / f"wall-{number}.png", layouts.picture(10 + number))
        rows[footage / f"wall-{number}.png"] = ["background", "0", "-"]
    rows[layouts.write_all(footage / "street.avi", layouts.shot(20, 5))] = ["background", "2", "-"]

    true_alpha = script("study.true_alpha")
    lines = [true_alpha.SourceFile._fields]
    for path, cells in rows.items():
        lines.append([path.stem, *cells, "a/b", "c", path.name, sha256_of(path), "CC0", "Ann"])
    (tmp_path / "true_alpha.tsv").write_text("\n".join(map("\t".join, lines)))
    monkeypatch.setattr(true_alpha, "LIST", tmp_path / "true_alpha.tsv")
    monkeypatch.setattr(true_alpha, "ADDRESS", (tmp_path / "server").as_uri())
    monkeypatch.setattr(true_alpha, "SIZE", (layouts.HEIGHT, layouts.WIDTH))
    monkeypatch.setattr(true_alpha, "FRAMES", 3)
    return true_alpha
