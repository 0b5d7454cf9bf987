"""Both phases and a test on one or several processes."""

import json

import lightning.pytorch as L
import tiny  # noqa: F401  (registers the network)
import torch
from jobs import QUIET, make_data

from ptq4vm.phases import BlockReconstructionModule, GACModule, MattingModule
from ptq4vm.quantizers import QConfig

STEPS, SEQUENCES = 8, 8


class Keeper(L.Callback):
    """Callback that saves the module's state after `STEPS` steps and at the end, per rank."""

    def __init__(self, folder):
        self.folder = folder

    def keep(self, trainer, module, when):
        name = f"{type(module).__name__}-{when}-{trainer.global_rank}of{trainer.world_size}.pt"
        torch.save(module.state_dict(), self.folder / name)

    def on_train_batch_end(self, trainer, module, *_):
        if trainer.global_step == STEPS:
            self.keep(trainer, module, "early")

    def on_train_end(self, trainer, module):
        self.keep(trainer, module, "end")


class Failing(GACModule):
    def training_step(self, batch, batch_idx):
        if self.trainer.global_rank == 1 and self.global_step == 1:
            raise RuntimeError("the second process fails")
        return super().training_step(batch, batch_idx)


def main(folder, processes, fail=False):
    torch.set_num_threads(1)
    settings = {**QUIET, "devices": processes, "default_root_dir": folder}
    settings["strategy"] = "ddp" if processes > 1 else "auto"
    data = make_data(
        folder / "cache", num_sequences=SEQUENCES, seq_length=3, eval_frames=5, eval_chunk=2,
        batch_size=SEQUENCES // processes,
    )  # fmt: skip
    weights = str(folder / "tiny.safetensors")
    biq = folder / f"biq{processes}.safetensors"
    if not fail:
        data.steps_per_epoch = STEPS
        L.seed_everything(0)
        phase = BlockReconstructionModule(
            "tiny", weights, qconfig=QConfig("W4A4"), rounding="adaround", drop_prob=0.0, output=biq
        )
        trainer = L.Trainer(**settings, callbacks=[Keeper(folder)], max_epochs=phase.epochs)
        trainer.fit(phase, datamodule=data)
    data.steps_per_epoch = None
    # Each process would draw windows of its own.
    options = {"feature_weight": 0.5, "weight_lr": 1e-3, "window": None, "coherence_weight": 1.0}
    kind = Failing if fail else GACModule
    phase = kind(biq, weights=weights, average=0.9, **options)
    trainer = L.Trainer(**settings, callbacks=[Keeper(folder)], max_epochs=STEPS)
    trainer.fit(phase, datamodule=data)
    scored = MattingModule(phase.network)
    (metrics,) = L.Trainer(**settings).test(scored, datamodule=data, verbose=False)
    (folder / f"metrics{processes}.json").write_text(json.dumps(metrics))
