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
from ptq4vm.pipeline.run.progress import RunProgress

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


def change_recipe():
    change(
        "quantize/w4a8.yaml",
        block_steps=3,
        block_reconstruction={"rounding": "codes", "scale_lr": 0.1, "retrain_factor": 2},
        qconfig={"small_layers": 0.0},
        rows={"gac": {"title": "GAC", "start": "biq"}},
        data={"settle": 1, "seq_length": 3, "colored_light": 0.0, "eval_frames": 3},
    )


def test_a_stopped_run_keeps_its_recipe_and_a_new_one_gets_the_present(cache, capsys):
    line = f"{QUANTIZE} --recipe w4a8"
    run(line, cache, "--output=whole")
    stop(line, cache)
    change_recipe()
    run(line, cache)
    assert "block_steps is 4, not 3 (w4a8.yaml): runs/w4a8 " in capsys.readouterr().err
    assert model("runs/w4a8") == model("whole")
    run(line, cache, "--data.seed=1")
    assert json.loads(Path("runs/w4a8_2/settings.json").read_text())["block_steps"] == 3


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


def test_a_fit_is_refused_if_the_users_recipe_has_changed(cache, capsys):
    Path("mine.yaml").write_text("base: w4a8\nblock_reconstruction: {scale_lr: 0.01}")
    stop(f"{FIT} --recipe mine.yaml", cache)
    Path("mine.yaml").write_text("base: w4a8\nblock_reconstruction: {scale_lr: 0.02}")
    error = refused(capsys, f"{FIT} --recipe mine.yaml --ckpt_path last", *flags("data.", **SIZE))
    assert "scale_lr: 0.01 there, 0.02 now" in error


@pytest.mark.parametrize("recipe", ["w8a8", "w4a8", "quick", "fast", "w4a4"])
@pytest.mark.parametrize(
    ("own", "steps", "rate"),
    [
        ("block_reconstruction: {rounding: codes}", 300, 1e-3),
        ("rows: {a: {title: A, options: {rounding: adaround}}}", 300, 1e-3),
        ("rows: {a: {title: A, method: brecq}}", 300, 0),
        ("block_steps: 5\nblock_reconstruction: {rounding: codes, affine_lr: 0}", 5, 0),
        ("rows: {a: {title: A, steps: 7, options: {rounding: codes, affine_lr: 0}}}", 7, 0),
    ],
)
def test_another_rounding_gets_steps_and_rates_unless_they_are_given(recipe, own, steps, rate):
    Path("mine.yaml").write_text(f"base: {recipe}\n{own}")
    settings = open_settings("mine.yaml")
    method, *_ = settings.methods.values()
    own_rate = open_settings(recipe).block_reconstruction.affine_lr
    assert settings.steps(method) == steps
    assert settings.options(method).affine_lr == (rate and (own_rate or rate))


def test_a_printed_configuration_has_the_steps_of_its_rounding(capsys):
    with pytest.raises(SystemExit):
        execute("quantize --recipe w4a8 --block_reconstruction.rounding codes --print_config")
    Path("mine.yaml").write_text(capsys.readouterr().out)
    settings = open_settings("mine.yaml")
    (method,) = settings.methods.values()
    assert (settings.steps(method), settings.options(method).affine_lr) == (300, 1e-3)


def test_rows_of_one_run_take_the_steps_of_their_rounding(cache):
    rows = "{solved: {title: S}, codes: {title: C, options: {rounding: codes}}}"
    Path("mine.yaml").write_text(f"base: w4a8\nscale: 1/4\nrows: {rows}")
    run(f"{QUANTIZE} --config mine.yaml --output run", cache)
    for row, steps, rate in (("solved", 1, 0), ("codes", 75, 1e-3)):
        fit = yaml.safe_load(Path(f"run/w4a8/{row}/config.yaml").read_text())
        assert fit["data"]["steps_per_epoch"] == steps
        assert fit["model"]["init_args"]["affine_lr"] == rate


def test_only_the_row_with_many_steps_takes_single_sequences(cache):
    rows = "{biq: {title: BIQ}, brecq: {title: BRECQ, method: brecq}}"
    Path("mine.yaml").write_text(f"base: w4a4\nscale: 1/4\nrows: {rows}")
    line = f"{QUANTIZE} --config mine.yaml --output run"
    stop(line, cache)
    run(line, cache)
    for row, steps, total in (("biq", 5, 2), ("brecq", 75, 1)):
        data = yaml.safe_load(Path(f"run/w4a4/{row}/config.yaml").read_text())["data"]
        assert (data["steps_per_epoch"], data["global_batch_size"]) == (steps, total)
    assert open_settings("run/settings.json").rows["brecq"].global_batch_size == 1

    Path("own.yaml").write_text("base: mine.yaml\nblock_global_batch_size: 12")
    settings = open_settings("own.yaml")
    assert settings.batch("block", settings.rows["brecq"]) == (1, 3)


def test_a_stopped_run_whose_rows_share_their_batch_keeps_it(cache):
    rows = "{biq: {title: BIQ}, brecq: {title: BRECQ, method: brecq}}"
    Path("mine.yaml").write_text(f"base: w4a4\nscale: 1/100\nrows: {rows}")
    line = f"{QUANTIZE} --config mine.yaml --output run"
    stop(line, cache)
    path = Path("run/settings.json")
    stored = json.loads(path.read_text())
    del stored["rows"]["brecq"]["global_batch_size"]  # as in version 0.7
    path.write_text(json.dumps(stored))
    run(line, cache)
    assert json.loads(path.read_text())["rows"] == stored["rows"]


def test_a_fit_with_another_rounding_learns_scale_and_shift(capsys):
    with pytest.raises(SystemExit):
        execute(f"{FIT} --model.rounding codes --print_config")
    assert yaml.safe_load(capsys.readouterr().out)["model"]["init_args"]["affine_lr"] == 1e-3


def test_a_window_longer_than_the_sequences_is_named(cache):
    with pytest.warns(UserWarning, match="window is 3.*--data.seq_length 3"):
        run(f"{QUANTIZE} --recipe w4a4 --block_steps 1 --gac.window 3", cache)


def test_the_progress_of_a_resumed_run_goes_on_and_ends_at_the_total(cache, monkeypatch):
    shares = []
    advance, drop_total = RunProgress.advance, RunProgress.drop_total

    def note(progress):
        shares.append(progress._state.percentage)

    monkeypatch.setattr(RunProgress, "advance", lambda bar, work: advance(bar, work) or note(bar))
    monkeypatch.setattr(RunProgress, "drop_total", lambda bar: note(bar) or drop_total(bar))
    line = f"{QUANTIZE} --recipe w4a4 --block_steps 4"
    run(line, cache, "--output=whole")
    whole = [round(share, 6) for share in shares]
    assert whole == sorted(whole)
    assert whole[-1] == 100
    stop(line, cache)
    shares.clear()
    run(line, cache)
    assert 0 < len(shares) < len(whole)
    assert shares == pytest.approx(whole[-len(shares) :], abs=1e-4)


def test_a_stopped_gac_keeps_its_flow_and_the_validations_of_early_stopping(cache, capsys):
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
    said = capsys.readouterr().err
    assert "model.flow is dis, not raft" in said
    assert "check_val_every_n_epoch is 2, not 1" in said
