"""Every argument of Trainer and LightningCLI, and every callback of Lightning, with both phases.

Each one works, or is refused before any work with the reason. The tables must name all that
Lightning has, so a release that adds one fails here.
"""

import inspect
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
from jobs import PLAIN_GAC, QUIET, make_data
from lightning.pytorch import callbacks
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins.io import TorchCheckpointIO
from safetensors.torch import load

from ptq4vm import QConfig
from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.pipeline import FitRecord

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SAME = "gives the same model"
OTHER = "gives another model, and another record"
RUNS = "runs"
STOPS = "stopped the fit at step 3"
# Any other outcome is a part of the message with which the option is refused.

TRAINER = {
    # argument: value, outcome in block reconstruction, outcome in global calibration
    "accelerator": ("cpu", SAME, SAME),
    "strategy": ("auto", SAME, SAME),  # test_several_processes.py has DDP, and refuses others
    "devices": (1, SAME, SAME),
    "num_nodes": (1, SAME, SAME),
    "precision": ("bf16-mixed", "must be exact", "must be exact"),
    "logger": (lambda: CSVLogger("logs"), SAME, SAME),
    "callbacks": (list, SAME, SAME),
    "fast_dev_run": (True, RUNS, RUNS),
    "max_epochs": (5, "one epoch per block", OTHER),
    "min_epochs": (1, SAME, SAME),
    "max_steps": (3, STOPS, OTHER),
    "min_steps": (1, SAME, SAME),
    "max_time": ("00:01:00:00", SAME, SAME),
    "limit_train_batches": (1, OTHER, OTHER),
    "limit_val_batches": (1, SAME, SAME),
    "limit_test_batches": (1, SAME, SAME),
    "limit_predict_batches": (1, SAME, SAME),
    "overfit_batches": (1, OTHER, OTHER),
    "val_check_interval": (1, SAME, SAME),
    "check_val_every_n_epoch": (2, SAME, SAME),
    "num_sanity_val_steps": (1, SAME, SAME),
    "log_every_n_steps": (1, SAME, SAME),
    "enable_checkpointing": (True, SAME, SAME),
    "enable_progress_bar": (True, SAME, SAME),
    "enable_model_summary": (True, SAME, SAME),
    "accumulate_grad_batches": (2, OTHER, OTHER),
    "gradient_clip_val": (1e-9, OTHER, OTHER),
    "gradient_clip_algorithm": ("value", SAME, RUNS),
    "deterministic": (True, SAME, SAME),
    "benchmark": (False, SAME, SAME),
    "inference_mode": (False, SAME, SAME),
    "use_distributed_sampler": (False, SAME, SAME),
    "profiler": ("simple", SAME, SAME),
    "detect_anomaly": (True, SAME, SAME),
    "barebones": (True, SAME, SAME),
    "plugins": (lambda: [TorchCheckpointIO()], SAME, SAME),
    "sync_batchnorm": (True, SAME, SAME),
    "reload_dataloaders_every_n_epochs": (1, SAME, SAME),
    "default_root_dir": ("elsewhere", SAME, SAME),
    "enable_autolog_hparams": (False, SAME, SAME),
    "model_registry": (None, SAME, SAME),  # a name needs an account at Lightning AI
}
CALLBACKS = {
    # class: arguments, outcome in block reconstruction, outcome in global calibration
    "BackboneFinetuning": ((), "which parameters learn", "which parameters learn"),
    "BatchSizeFinder": ((), "trial steps", "trial steps"),
    "DeviceStatsMonitor": ((False,), SAME, SAME),
    "EarlyStopping": (("val/mad",), "no model to monitor", RUNS),
    "EMAWeightAveraging": ((), "is final", OTHER),
    "GradientAccumulationScheduler": (({0: 2},), OTHER, OTHER),
    "LambdaCallback": ((), SAME, SAME),
    "LearningRateFinder": ((), "trial steps", "trial steps"),
    "LearningRateMonitor": ((), SAME, SAME),
    "ModelCheckpoint": (("saved", None, "val/mad"), SAME, SAME),
    "ModelPruning": (("l1_unstructured",), "can't be masked", "can't be masked"),
    "ModelSummary": ((), SAME, SAME),
    "OnExceptionCheckpoint": (("saved",), SAME, SAME),
    "RichModelSummary": ((), SAME, SAME),
    "RichProgressBar": ((), SAME, SAME),
    "SpikeDetection": ((), "another size", SAME),
    "StochasticWeightAveraging": ((0.1,), "learning rates", "learning rates"),
    "ThroughputMonitor": ((lambda _: 1,), SAME, SAME),
    "Timer": ((), SAME, SAME),
    "TQDMProgressBar": ((), SAME, SAME),
    "WeightAveraging": ((), "flags", "flags"),
}
BASE_CLASSES = {"BaseFinetuning", "BasePredictionWriter", "Callback", "Checkpoint", "ProgressBar"}
CLI = {
    # set by PhaseCLI
    "model_class", "datamodule_class", "save_config_callback", "save_config_kwargs", "args",
    "trainer_defaults", "seed_everything_default", "parser_class", "subclass_mode_model",
    "load_from_checkpoint_support", "parser_kwargs", "run",
    # Lightning's defaults; test_lightning_conventions.py has --optimizer and --lr_scheduler
    "trainer_class", "subclass_mode_data", "auto_configure_optimizers",
}  # fmt: skip


def test_the_tables_have_all_that_lightning_offers():
    assert set(inspect.signature(L.Trainer).parameters) <= TRAINER.keys()
    assert set(inspect.signature(LightningCLI).parameters) <= CLI
    assert set(callbacks.__all__) <= CALLBACKS.keys() | BASE_CLASSES


@pytest.fixture(scope="module")
def fit(tmp_path_factory, cache):
    """Return a function that fits a phase; it returns the model and the recorded settings."""
    folder = tmp_path_factory.mktemp("options")
    weights = str(tiny.save_weights(folder / "tiny.pth"))
    qconfig = QConfig("W4A4", range_method="minmax")

    def run(name, output, **options):
        if name == "biq":
            phase = BlockReconstructionModule(
                "tiny", weights, qconfig=qconfig, output=output, rounding="adaround"
            )
        else:
            settings = PLAIN_GAC | {"keep_better_start": False}
            phase = GACModule(folder / "biq.safetensors", output=output, **settings)
            options.setdefault("max_epochs", 2)
        data = make_data(cache, steps_per_epoch=2)
        record = FitRecord(output.with_suffix(""))
        options["callbacks"] = [*options.get("callbacks", []), record]
        trainer = L.Trainer(**{**QUIET, "limit_val_batches": 1.0, **options})
        trainer.fit(phase, data)
        return output.is_file() and output.read_bytes(), phase.fingerprint(trainer, data, "fit")

    run.usual = {name: run(name, folder / f"{name}.safetensors") for name in ("biq", "gac")}
    return run


def tensors_of(model):
    return {name: tensor.tolist() for name, tensor in load(model).items()}


def check(fit, phase, outcome, **options):
    output = Path("model.safetensors")
    if outcome not in (SAME, OTHER, RUNS):
        with pytest.raises(PTQ4VMError, match=outcome):
            fit(phase, output, **options)
        assert not output.exists()
        assert bool(list(Path().rglob("run.json"))) == (outcome == STOPS)
        return
    model, fingerprint = fit(phase, output, **options)
    usual_model, usual_fingerprint = fit.usual[phase]
    if outcome == SAME:
        assert tensors_of(model) == tensors_of(usual_model)
        assert model == usual_model or fingerprint != usual_fingerprint  # the header hashes it
    if outcome == OTHER:
        assert tensors_of(model) != tensors_of(usual_model)
        assert fingerprint != usual_fingerprint


@pytest.mark.parametrize("phase", ["biq", "gac"])
@pytest.mark.parametrize("name", TRAINER)
def test_an_argument_of_the_trainer_works_or_is_refused(name, phase, fit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    value, *outcomes = TRAINER[name]
    options = {name: value() if callable(value) else value}
    check(fit, phase, outcomes[phase == "gac"], **options)


@pytest.mark.parametrize("phase", ["biq", "gac"])
@pytest.mark.parametrize("name", CALLBACKS)
def test_a_callback_of_lightning_works_or_is_refused(name, phase, fit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    arguments, *outcomes = CALLBACKS[name]
    needed = {"logger": CSVLogger("logs"), "enable_checkpointing": True}
    needed |= {"enable_progress_bar": True, "enable_model_summary": True}
    callback = getattr(callbacks, name)(*arguments)
    check(fit, phase, outcomes[phase == "gac"], callbacks=[callback], **needed)
