"""Jobs whose files have changed before they resume."""

import shutil
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import yaml
from jobs import SMALL, execute, flags, refused

from ptq4vm import recipes

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges", "_no_report"),
]
OPTIONS = "--network tiny --model.weights tiny.pth " + " ".join(flags("data.", **SMALL))
STOP = f"--trainer.callbacks+ {__name__}.Stop"


class Stop(L.Callback):
    """Ctrl+C in the second epoch, while there is a file ``stop``."""

    def on_train_batch_end(self, trainer, *_):
        if trainer.current_epoch == 1 and Path("stop").exists():
            Path("stop").unlink()
            raise KeyboardInterrupt


@pytest.fixture(autouse=True)
def _installed(tmp_path, monkeypatch, cache):
    """Let the package read a copy of its configurations."""
    shutil.copytree(recipes.recipes_folder().parent, tmp_path / "installed/lightning_configs")
    monkeypatch.setattr(recipes, "_HERE", tmp_path / "installed")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    tiny.save_weights(tmp_path / "tiny.pth")


def stop_and_change_the_file(line):
    Path("stop").touch()
    assert execute(f"{line} {STOP}") == 130
    path = Path("installed/lightning_configs/fit/biq_w8a8.yaml")
    settings = yaml.safe_load(path.read_text())
    settings["data"]["steps_per_epoch"] = 3
    path.write_text(yaml.safe_dump(settings))


def test_a_stopped_run_is_not_resumed_with_a_changed_file(capsys):
    line = f"quantize --data builtin {OPTIONS}"
    stop_and_change_the_file(line)
    assert "steps_per_epoch: 4 there, 3 now" in refused(capsys, f"{line} --output runs/w8a8")
    assert execute(line) == 0
    assert Path("runs/w8a8_2/w8a8/quantized.safetensors").is_file()


def test_a_stopped_fit_resumes_by_its_saved_configuration_alone(capsys):
    line = f"fit --config fit/biq_w8a8.yaml {OPTIONS}"
    stop_and_change_the_file(line)
    assert "steps_per_epoch: 4 there, 3 now" in refused(capsys, f"{line} --ckpt_path last")
    (saved,) = Path("runs").rglob("config.yaml")
    assert execute(f"fit --config {saved} --ckpt_path last") == 0
    assert "after step 4" in capsys.readouterr().out


def test_a_new_opencv_stops_only_a_fit_that_uses_its_flow(monkeypatch, capsys):
    biq = f"fit --config fit/biq_w8a8.yaml {OPTIONS}"
    Path("stop").touch()
    assert execute(f"{biq} {STOP}") == 130
    monkeypatch.setattr("cv2.__version__", "98.0")
    assert execute(f"{biq} --ckpt_path last") == 0

    gac = "fit --config fit/gac_w8a8.yaml --model.flow_weight 0.5 --data.steps_per_epoch 1 "
    gac += " ".join(flags("data.", **SMALL))
    Path("stop").touch()
    assert execute(f"{gac} {STOP}") == 130
    monkeypatch.setattr("cv2.__version__", "99.0")
    assert "flow_method" in refused(capsys, f"{gac} --ckpt_path last")


def test_a_finished_run_is_reused_with_a_new_opencv(monkeypatch):
    line = f"quantize --data builtin {OPTIONS} --export false --output run"
    assert execute(line) == 0
    monkeypatch.setattr("cv2.__version__", "99.0")
    assert execute(line) == 0
    assert len(list(Path("run").rglob("run.json"))) == 1
