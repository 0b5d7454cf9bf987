"""A subclass overrides a Lightning hook without ``super()``: the fit is right, or is refused."""

import inspect
from dataclasses import fields

import lightning.pytorch as L
import pytest
import tiny
from forked import Forked, ranks
from jobs import PLAIN, QUIET, SMALL
from lightning.pytorch.core import hooks

from ptq4vm import BlockReconstructionModule, GACModule, VideoMattingDataModule, load_model
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import weights_checksum
from ptq4vm.settings.phases import GACSettings
from ptq4vm.utils import distributed

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
KINDS = (hooks.ModelHooks, hooks.CheckpointHooks, hooks.DataHooks)
HOOKS = {name for kind in KINDS for name in vars(kind) if name.startswith("on_")}
HOOKS |= {"setup", "teardown", "configure_callbacks", "configure_gradient_clipping"}
HOOKS |= {"optimizer_step", "validation_step"}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")


def replacing(kind, names):
    """Return a subclass in which these hooks do only what they do in Lightning's own class."""
    base = L.LightningModule if issubclass(kind, L.LightningModule) else L.LightningDataModule

    def plain(function):
        return lambda *args, **kwargs: function(*args, **kwargs)

    methods = {name: plain(getattr(base, name)) for name in names if hasattr(base, name)}
    return type(f"My{kind.__name__}", (kind,), {**methods, "__module__": __name__})


def fit(make, kind, of_phase, of_data, cache, **options):
    """Fit a phase with these hooks of it and of its data replaced, and return it."""
    phase = make(replacing(kind, of_phase))
    data = replacing(VideoMattingDataModule, of_data)(**SMALL, **PLAIN, cache_dir=cache)
    L.Trainer(**QUIET | {"limit_val_batches": 1} | options).fit(phase, data)
    return phase


def compare(make, kind, cache, **options):
    """Replace all hooks but those that a refusal names. Return the plain fit, which is equal."""
    plain = fit(make, kind, (), (), cache, **options)
    of_phase, of_data = set(HOOKS), set(HOOKS)
    for _ in range(2 * len(HOOKS)):
        try:
            replaced = fit(make, kind, of_phase, of_data, cache, **options)
            break
        except PTQ4VMError as error:
            owner, hook = str(error).split()[0].split(".")
            (of_phase if owner == f"My{kind.__name__}" else of_data).remove(hook)
    expected = weights_checksum(load_model(plain.output))
    assert weights_checksum(load_model(replaced.output)) == expected
    assert set(distributed.gather(weights_checksum(replaced.network))) == {expected}
    assert {"on_before_optimizer_step", "on_train_start", "optimizer_step"} <= of_phase
    assert "on_after_batch_transfer" in of_data
    return plain


def compare_both_phases(cache, devices):
    def make_biq(kind):
        return kind("tiny", "tiny.pth", qconfig="W4A4", rounding="adaround")

    def make_gac(kind):
        return kind(start, lr=0.02, max_grad_norm=1e-3, average=0.5, keep_better_start=False)

    start = compare(make_biq, BlockReconstructionModule, cache, devices=devices)
    compare(make_gac, GACModule, cache, devices=devices, max_epochs=2)


def test_the_hooks_that_may_be_replaced_leave_the_models_as_they_are(cache):
    compare_both_phases(cache, 1)


@pytest.mark.posix
def test_they_do_so_in_two_processes(cache, tmp_path):
    both = Forked(ranks, 2, compare_both_phases, cache, 2, folder=tmp_path)
    _, errors = both.communicate()
    assert both.returncode == 0, errors


def test_a_hook_may_call_its_base_class_from_a_mixin_or_by_name(cache):
    class Mixin:
        def on_fit_end(self):
            super().on_fit_end()

    class Mine(Mixin, BlockReconstructionModule):
        def on_fit_start(self):
            BlockReconstructionModule.on_fit_start(self)

        def on_test_epoch_end(self):
            pass

    class Forgetful(Mine):
        def on_fit_end(self):
            pass

    data = VideoMattingDataModule(**SMALL, **PLAIN, cache_dir=cache)
    L.Trainer(**QUIET).fit(Mine("tiny", "tiny.pth"), data)
    trainer = L.Trainer(**QUIET)
    with pytest.raises(PTQ4VMError, match=r"Forgetful\.on_fit_end .* super\(\)\.on_fit_end"):
        trainer.fit(Forgetful("tiny", "tiny.pth"), data)
    assert trainer.global_step == 0


def test_the_docstring_of_gac_groups_all_its_settings():
    groups = inspect.getdoc(GACModule).partition("three kinds")[2].partition("Args:")[0]
    assert [field.name for field in fields(GACSettings) if f"``{field.name}``" not in groups] == []
