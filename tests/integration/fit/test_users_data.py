"""The user's data and subclasses get what Lightning gives any LightningModule."""

import multiprocessing
import sys
from itertools import cycle

import lightning.pytorch as L
import pytest
import tiny
import torch
from forked import Forked, ranks
from jobs import PLAIN, QUIET, SMALL, make_data
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, Dataset, IterableDataset

from ptq4vm import BlockReconstructionModule, GACModule, VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import weights_checksum
from ptq4vm.phases.biq.method import BlockReconstruction
from ptq4vm.utils import distributed

pytestmark = [pytest.mark.usefixtures("_coarse_ranges"), pytest.mark.filterwarnings("ignore")]
CLIPS = torch.rand(4, 2, 3, 32, 48, generator=torch.Generator().manual_seed(0))
SAVING = QUIET | {"enable_checkpointing": True}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")


def make_biq(kind=BlockReconstructionModule, **settings):
    return kind("tiny", "tiny.pth", qconfig="W4A8", **settings)


def fit(phase, data, ckpt_path=None, **options):
    """Fit a phase, and return the checksum of its model."""
    L.Trainer(**QUIET | options).fit(phase, data, ckpt_path=ckpt_path)
    return weights_checksum(phase.network)


def each_step():
    saving = ModelCheckpoint("saved", "{step}", every_n_train_steps=1, save_top_k=-1)
    return {"enable_checkpointing": True, "callbacks": [saving]}


@pytest.fixture
def start():
    phase = make_biq()
    fit(phase, DataLoader(CLIPS, 2))
    return phase


# ---- the clips of a fit --------------------------------------------------------------------------


class Stored(L.LightningDataModule):
    """Stores clips as BGR bytes in a dictionary, and converts them in the three hooks."""

    def train_dataloader(self):
        return DataLoader([{"bgr": clip} for clip in (255 * CLIPS.flip(2)).byte()], 2)

    def on_before_batch_transfer(self, batch, dataloader_idx):
        return batch["bgr"]

    def transfer_batch_to_device(self, batch, device, dataloader_idx):
        return batch.to(device) / 255

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return batch.flip(2)


def test_biq_learns_from_the_clips_that_the_transfer_hooks_return():
    converted = DataLoader((255 * CLIPS).byte() / 255, 2)
    assert fit(make_biq(), Stored()) == fit(make_biq(), converted)


def test_biq_runs_the_hooks_of_a_subclass_of_the_datamodule(cache):
    class Dark(VideoMattingDataModule):
        def on_after_batch_transfer(self, batch, dataloader_idx):
            return batch._replace(src=batch.src / 4)

    data = Dark(**SMALL | {"num_sequences": 1}, **PLAIN, cache_dir=cache)
    hooked = fit(make_biq(rounding="adaround"), data)
    darkened = DataLoader([data.calibration_set[0].src / 4])
    assert hooked == fit(make_biq(rounding="adaround"), darkened)


def test_biq_reads_the_loader_of_a_subclass_of_the_datamodule(cache):
    class Own(VideoMattingDataModule):
        def train_dataloader(self):
            return DataLoader(CLIPS, 2)

    own = Own(**SMALL, **PLAIN, cache_dir=cache)
    assert fit(make_biq(), own) == fit(make_biq(), DataLoader(CLIPS, 2))


class Counting(Dataset):
    reads = 0

    def __len__(self):
        return len(CLIPS)

    def __getitem__(self, index):
        self.reads += 1
        return CLIPS[index]


class Endless(IterableDataset):
    def __iter__(self):
        return cycle(CLIPS)


@pytest.mark.parametrize(
    ("options", "batches"),
    [
        ({}, 4),
        ({"limit_train_batches": 3}, 3),
        ({"limit_train_batches": 0.5}, 2),
        ({"reload_dataloaders_every_n_epochs": 1}, 4),
    ],
)
def test_biq_reads_a_loader_once_and_within_its_limit(options, batches):
    clips, phase = Counting(), make_biq()
    fit(phase, DataLoader(clips), **options)
    assert clips.reads == batches
    assert phase.trainer.global_step == batches * phase.epochs


def test_an_endless_loader_needs_a_limit():
    limited = fit(make_biq(), DataLoader(Endless(), 2), limit_train_batches=2)
    assert limited == fit(make_biq(), DataLoader(CLIPS, 2))
    with pytest.raises(PTQ4VMError, match="limit_train_batches"):
        fit(make_biq(), DataLoader(Endless(), 2))


@pytest.mark.parametrize(("batch_size", "options"), [(8, {}), (2, {"limit_train_batches": 0})])
def test_a_fit_without_a_step_writes_no_model(start, batch_size, options):
    for phase in (make_biq(), GACModule(start)):
        with pytest.raises(PTQ4VMError, match="drop_last"):
            fit(phase, DataLoader(CLIPS, batch_size, drop_last=True), **options)
        assert not phase.output.exists()


def test_biq_resumes_exactly_with_a_loader_that_shuffles():
    expected = fit(make_biq(), DataLoader(CLIPS, shuffle=True), **each_step())
    for step in (4, 6):  # between blocks, and within one
        loader = DataLoader(CLIPS, shuffle=True)
        assert fit(make_biq(), loader, f"saved/step={step}.ckpt") == expected


@pytest.mark.parametrize("name", ["biq", "gac"])
def test_a_resume_on_other_clips_is_refused(start, name):
    make = make_biq if name == "biq" else lambda: GACModule(start)
    fit(make(), DataLoader(CLIPS, 2), **each_step())
    with pytest.raises(PTQ4VMError, match="other clips"):
        fit(make(), DataLoader(CLIPS.flip(4), 2), "saved/step=2.ckpt")
    fit(make(), DataLoader(CLIPS.clone(), 2), "saved/step=2.ckpt")


def test_a_resume_counts_blocks_from_one_as_the_bar_does(cache):
    data = make_data(cache, steps_per_epoch=2)
    fit(make_biq(), data, **each_step())
    for step, place in ((2, "block 2, batch 1"), (5, "block 3, batch 2"), (6, "training is done")):
        line = make_biq().check(L.Trainer(**QUIET), data, "fit", f"saved/step={step}.ckpt")
        assert line.endswith(place)


def fit_in_two_processes():
    phase = make_biq()
    checksum = fit(phase, DataLoader(CLIPS), devices=2, strategy="ddp")
    assert distributed.gather(checksum) == [checksum] * 2
    assert phase.trainer.global_step == 2 * phase.epochs


@pytest.mark.posix
def test_two_processes_share_a_loader_and_print_their_total_batch(tmp_path):
    both = Forked(ranks, 2, fit_in_two_processes, folder=tmp_path)
    printed, errors = both.communicate()
    assert both.returncode == 0, errors
    assert printed.count("2 per step") == 1


# ---- scores and predictions ----------------------------------------------------------------------


def mad_to_float(phase, clips):
    with torch.no_grad():
        error = phase.network.unroll(clips).pha - phase.teacher.unroll(clips).pha
    return pytest.approx(1000 * float(error.abs().mean()), rel=1e-3)


def test_predict_returns_all_clips_of_a_batch(start):
    outputs = L.Trainer(**QUIET).predict(start, DataLoader(CLIPS, 3))
    with torch.no_grad():
        expected = start.network.unroll(CLIPS).pha
    torch.testing.assert_close(torch.cat([output.pha for output in outputs]), expected)


def test_each_of_two_loaders_gets_its_scores(start):
    sets = (CLIPS, CLIPS[:1] / 3)
    scores, _ = L.Trainer(**QUIET).test(start, [DataLoader(clips, 2) for clips in sets])
    for number, clips in enumerate(sets):
        assert scores[f"test/loader_{number}/mad_to_float"] == mad_to_float(start, clips)


def test_scores_of_a_loader_do_not_name_the_clips_of_an_earlier_datamodule(cache, capsys):
    phase, trainer = make_biq(), L.Trainer(**QUIET)
    trainer.fit(phase, make_data(cache))
    trainer.test(phase, make_data(cache), verbose=False)
    assert "scored " in capsys.readouterr().out
    (scores,) = trainer.test(phase, DataLoader(CLIPS, 2), verbose=False)
    assert "scored " not in capsys.readouterr().out
    assert scores["test/mad_to_float"] == mad_to_float(phase, CLIPS)


def test_a_test_between_two_fits_changes_nothing():
    phase, trainer = make_biq(), L.Trainer(**SAVING)
    loader = DataLoader(CLIPS, 2)
    trainer.fit(phase, loader)
    written, expected = weights_checksum(phase.network), fit(GACModule(phase), loader)
    trainer.test(dataloaders=loader, verbose=False)  # loads the last checkpoint
    assert weights_checksum(phase.network) == written
    assert fit(GACModule(phase), loader) == expected


# ---- subclasses ----------------------------------------------------------------------------------


class Weighted(GACModule):
    def add_weight(self):
        self.log_weight = torch.nn.Parameter(torch.zeros(()))

    def configure_optimizers(self):
        configured = super().configure_optimizers()
        if not hasattr(self, "log_weight"):
            self.add_weight()
        configured["optimizer"].param_groups[0]["params"].append(self.log_weight)
        return configured

    def losses(self, *arguments):
        return {**super().losses(*arguments), "prior": -self.log_weight}


class WeightedInSetup(Weighted):
    def setup(self, stage):
        super().setup(stage)
        self.add_weight()


@pytest.mark.parametrize("kind", [Weighted, WeightedInSetup])
def test_a_parameter_that_a_subclass_adds_is_learned_and_averaged(start, kind):
    plain = fit(GACModule(start, average=0.5, max_grad_norm=1e6), DataLoader(CLIPS, 2))
    phase = kind(start, average=0.5, max_grad_norm=1e6)
    assert fit(phase, DataLoader(CLIPS, 2), **each_step()) == plain
    assert phase.log_weight > 0
    if kind is WeightedInSetup:  # Lightning loads a checkpoint before configure_optimizers
        resumed = kind(start, average=0.5, max_grad_norm=1e6)
        fit(resumed, DataLoader(CLIPS, 2), "saved/step=2.ckpt")
        assert resumed.log_weight == phase.log_weight


class Relative(BlockReconstruction):
    """Divides the loss by that of the block's beginning."""

    def begin(self):
        self.first_loss = super().begin()
        return self.first_loss

    def losses(self, index, progress):
        losses = super().losses(index, progress)
        return losses._replace(total=losses.total / self.first_loss)


class RelativeBIQ(BlockReconstructionModule):
    reconstruction_class = Relative


def test_a_block_keeps_its_attributes_also_through_a_resume():
    loader = DataLoader(CLIPS)
    expected = fit(make_biq(RelativeBIQ), loader, **each_step())
    assert fit(make_biq(RelativeBIQ), loader, "saved/step=6.ckpt") == expected


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, scripts need a main guard")
def test_workers_of_a_loader_are_forked_so_that_a_script_needs_no_main_guard():
    class Unpicklable(Dataset):  # only a fork can have a local class
        def __len__(self):
            return len(CLIPS)

        def __getitem__(self, index):
            return CLIPS[index]

    before = multiprocessing.get_start_method()
    with_worker = fit(make_biq(), DataLoader(Unpicklable(), 2, num_workers=1))
    assert with_worker == fit(make_biq(), DataLoader(CLIPS, 2))
    assert multiprocessing.get_start_method() == before
