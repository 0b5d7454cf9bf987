"""Jobs on shipped files that change before they resume, and other roundings on top of them."""

import json
import shutil
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import yaml
from jobs import execute, flags, open_settings, refused

from ptq4vm import recipes

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges", "_no_report"),
]
SIZE = {"num_sequences": 2, "height": 32, "width": 48, "eval_clips": 1}
QUANTIZE = "quantize tiny --weights tiny.pth --data builtin --trainer.devices 1"
FIT = "fit --config fit/biq_w4a8.yaml --model.network tiny --model.weights tiny.pth"


class Stop(L.Callback):
    """Ctrl-C in the second epoch, while there is a file ``stop``."""

    def on_train_batch_end(self, trainer, *_):
        if trainer.current_epoch == 1 and Path("stop").exists():
            Path("stop").unlink()
            raise KeyboardInterrupt


@pytest.fixture(autouse=True)
def _installed(tmp_path, monkeypatch):
    """Let the package read a copy of its configurations."""
    shutil.copytree(recipes.recipes_folder().parent, tmp_path / "installed/lightning_configs")
    monkeypatch.setattr(recipes, "_HERE", tmp_path / "installed")
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")


def change(name, **groups):
    path = Path("installed/lightning_configs", name)
    settings = yaml.safe_load(path.read_text())
    for key, value in groups.items():
        settings[key] = {**settings.get(key, {}), **value} if isinstance(value, dict) else value
    path.write_text(yaml.safe_dump(settings, sort_keys=False))


def run(line, cache, *more, status=0):
    data = flags("data.", **SIZE, cache_dir=cache)
    assert execute(f"{line} --trainer.callbacks+ {__name__}.Stop", *data, *more) == status


def stop(line, cache, *more):
    Path("stop").touch()
    run(line, cache, *more, status=130)


def model(folder):
    (path,) = Path(folder).rglob("quantized.safetensors")
    return path.read_bytes()


def test_a_stopped_run_is_not_resumed_with_a_changed_recipe(cache):
    line = f"{QUANTIZE} --recipe w4a8"
    stop(line, cache)
    change("quantize/w4a8.yaml", block_steps=3)
    run(line, cache)
    for folder, steps in (("w4a8", 4), ("w4a8_2", 3)):
        assert json.loads(Path("runs", folder, "settings.json").read_text())["block_steps"] == steps


def test_a_run_is_not_taken_for_one_without_its_options(cache, capsys):
    line = f"{QUANTIZE} --recipe w4a8 --output run"
    stop(line, cache, "--block_steps=3")
    assert "block_steps: 3 there, 4 now" in refused(capsys, line, *flags("data.", **SIZE))


def test_stopped_fits_keep_their_files(cache):
    biq = f"{FIT} --data.eval_frames 2"
    gac = "fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint whole_biq_w4a8"
    gac += " --data.eval_frames 2"
    change("fit/gac_ofa_w4a4.yaml", data={"steps_per_epoch": 2}, trainer={"max_epochs": 4})
    for name, line in (("biq_w4a8", biq), ("gac_ofa_w4a4", gac)):
        run(line, cache, f"--trainer.default_root_dir=whole_{name}")
        stop(line, cache)
    path = Path("installed/lightning_configs/fit/gac_ofa_w4a4.yaml")
    arguments = yaml.safe_load(path.read_text())["model"]["init_args"]
    change("fit/gac_ofa_w4a4.yaml", model={"init_args": arguments | {"lr": 0.1, "vary": 0.5}})
    change("fit/biq_w4a8.yaml", data={"steps_per_epoch": 2, "settle": 0})
    change("fit/gac_ofa_w4a4.yaml", data={"enlarge": 1}, trainer={"max_epochs": 3})
    for name, line in (("biq_w4a8", biq), ("gac_ofa_w4a4", gac)):
        run(line, cache, "--ckpt_path=last")
        assert model(f"runs/{name}") == model(f"whole_{name}")


def test_a_fit_is_refused_if_the_users_file_has_changed(cache, capsys):
    Path("mine.yaml").write_text("model: {init_args: {scale_lr: 0.01}}")
    stop(f"{FIT} --config mine.yaml", cache)
    Path("mine.yaml").write_text("model: {init_args: {scale_lr: 0.02}}")
    error = refused(capsys, f"{FIT} --config mine.yaml --ckpt_path last", *flags("data.", **SIZE))
    assert "scale_lr: 0.01 there, 0.02 now" in error


def steps_of(recipe):
    settings = open_settings(recipe)
    (bits,), (method, *_) = settings.bits, settings.methods.values()
    return settings.block_counts(method, bits)[0]


@pytest.mark.parametrize("recipe", ["w8a8", "w4a8", "fast", "w4a4"])
@pytest.mark.parametrize(
    ("own", "steps"),
    [
        ("block_reconstruction: {rounding: codes}", 300),
        ("rows: {a: {title: A, options: {rounding: adaround}}}", 300),
        ("rows: {a: {title: A, method: brecq}}", 300),
        ("block_steps: 5\nblock_reconstruction: {rounding: codes}", 5),
        ("rows: {a: {title: A, steps: 7, options: {rounding: codes}}}", 7),
    ],
)
def test_a_learned_rounding_gets_its_steps_unless_they_are_given(recipe, own, steps):
    Path("mine.yaml").write_text(f"base: {recipe}\n{own}")
    assert steps_of("mine.yaml") == steps


def test_a_printed_configuration_has_the_steps_of_its_rounding(capsys):
    with pytest.raises(SystemExit):
        execute("quantize --recipe w4a8 --block_reconstruction.rounding codes --print_config")
    Path("mine.yaml").write_text(capsys.readouterr().out)
    assert steps_of("mine.yaml") == 300


def test_rows_of_one_run_take_the_steps_of_their_rounding(cache):
    rows = "{solved: {title: S}, codes: {title: C, options: {rounding: codes}}}"
    Path("mine.yaml").write_text(f"base: w4a8\nscale: 1/4\nrows: {rows}")
    run(f"{QUANTIZE} --config mine.yaml --output run", cache)
    for row, steps, is_scaled in (("solved", 1, True), ("codes", 75, False)):
        fit = yaml.safe_load(Path(f"run/w4a8/{row}/config.yaml").read_text())
        assert fit["data"]["steps_per_epoch"] == steps
        assert fit["model"]["init_args"]["scale_inputs"] == is_scaled


def test_a_window_longer_than_the_sequences_is_named(cache):
    with pytest.warns(UserWarning, match="window is 3.*--data.seq_length 3"):
        run(f"{QUANTIZE} --recipe w6a6 --block_steps 1 --gac.window 3", cache)


def test_a_stopped_gac_keeps_its_flow_and_the_validations_of_early_stopping(cache):
    run(f"{FIT} --data.eval_frames 2 --data.steps_per_epoch 1", cache)
    name = "fit/gac_ofa_w4a4.yaml"
    line = f"fit --config {name} --model.checkpoint runs/biq_w4a8 --trainer.max_epochs 3"
    line += " --data.eval_frames 2 --data.steps_per_epoch 2"
    line += " --trainer.callbacks+ EarlyStopping --trainer.callbacks.monitor gac/loss"
    change(name, trainer={"check_val_every_n_epoch": 2})
    stop(line, cache)
    model = yaml.safe_load(Path("installed/lightning_configs", name).read_text())["model"]
    model["init_args"] |= {"flow": "raft", "flow_weights": "raft.pth"}
    change(name, model=model, trainer={"check_val_every_n_epoch": 1})
    run(line, cache, "--ckpt_path=last")
    saved = Path("runs/gac_ofa_w4a4/lightning_logs/version_1/config.yaml")
    resumed = yaml.safe_load(saved.read_text())
    assert resumed["model"]["init_args"]["flow"] == "dis"
    assert resumed["trainer"]["check_val_every_n_epoch"] == 2
