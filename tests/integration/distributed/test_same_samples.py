"""GAC learns from the same samples, however ranks and accumulation divide its batch."""

import lightning.pytorch as L
import pytest
import tiny
import torch
from forked import Forked, ranks
from jobs import QUIET, make_data
from lightning.pytorch.loggers import CSVLogger
from safetensors.torch import load_file, save_file

from ptq4vm.phases import BlockReconstructionModule, GACModule

pytestmark = [pytest.mark.posix, pytest.mark.filterwarnings("ignore::UserWarning")]
BATCH, STEPS, EPOCHS = 4, 2, 2


class Watched(GACModule):
    def on_train_start(self):
        self.seen = {"src": [], "loss": []}

    def losses(self, values, states, batch):
        self.seen["src"] += batch.src
        return super().losses(values, states, batch)

    def on_train_batch_end(self, *_):
        self.seen["loss"].append(self.trainer.callback_metrics["gac/loss"])


def fit(folder, processes, accumulated):
    batches = {"global_batch_size": BATCH // accumulated, "steps_per_epoch": STEPS * accumulated}
    data = make_data(folder / "cache", num_sequences=5, seq_length=3, **batches)
    phase = Watched(folder / "start.safetensors", window=2, vary=0.7)
    options = QUIET | {"devices": processes, "accumulate_grad_batches": accumulated}
    options |= {"logger": CSVLogger(folder), "log_every_n_steps": 1}
    trainer = L.Trainer(**options, max_epochs=EPOCHS)
    trainer.fit(phase, data)
    seen = {name: torch.stack(values) for name, values in phase.seen.items()}
    save_file(seen, folder / f"rank{trainer.global_rank}")


def watch(folder, processes, accumulated):
    """Return the frames of all ranks, in turns, and the loss that each step logs."""
    job = Forked(ranks, processes, fit, folder, processes, accumulated, folder=folder)
    _, errors = job.communicate()
    assert job.returncode == 0, errors
    seen = [load_file(folder / f"rank{rank}") for rank in range(processes)]
    src = torch.stack([rank["src"] for rank in seen], 1).flatten(0, 1)
    return src, seen[0]["loss"].view(-1, accumulated)[:, -1]


@pytest.fixture(scope="module")
def folder(tmp_path_factory, cache):
    path = tmp_path_factory.mktemp("samples")
    (path / "cache").symlink_to(cache)
    weights = str(tiny.save_weights(path / "tiny.pth"))
    phase = BlockReconstructionModule("tiny", weights, output=path / "start.safetensors")
    L.Trainer(**QUIET, max_epochs=phase.epochs, default_root_dir=path).fit(phase, make_data(cache))
    return path


@pytest.fixture(scope="module")
def alone(folder):
    return watch(folder, 1, 1)


@pytest.mark.parametrize(("processes", "accumulated"), [(2, 1), (4, 1), (2, 2)])
def test_frames_and_logged_losses_are_those_of_one_process(folder, alone, processes, accumulated):
    src, losses = watch(folder, processes, accumulated)
    expected_src, expected_losses = alone
    if accumulated > 1:  # Lightning logs the last batch of a step
        _, expected_losses = watch(folder, 1, accumulated)
    assert len(src) == BATCH * STEPS * EPOCHS
    assert torch.equal(src, expected_src)
    torch.testing.assert_close(losses, expected_losses, rtol=5e-3, atol=0)
