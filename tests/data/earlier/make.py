"""Make the files of this folder with an earlier version of ptq4vm.

    git worktree add ../85b4ac7 85b4ac7
    PYTHONPATH=../85b4ac7 python tests/data/earlier/make.py 85b4ac7

and the same with b84e1b4. Weights are random, and all frames are generated.
"""

import contextlib
import gzip
import io
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

import cv2
import lightning.pytorch as L
import numpy as np
import torch
from lightning.pytorch.callbacks import Callback, ModelCheckpoint

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))

import stored_network  # noqa: E402

from ptq4vm.data import VideoMattingDataModule  # noqa: E402
from ptq4vm.graph import load_quantized  # noqa: E402
from ptq4vm.phases import BlockReconstructionModule, GACModule  # noqa: E402
from ptq4vm.pipeline import quantize  # noqa: E402
from ptq4vm.quantizers import QConfig  # noqa: E402

FIRST = sys.argv[1] == "85b4ac7"
SIZE = {"height": 32, "width": 48}
KEPT = ("settings.json", "run.json", "metrics.json", "biq.json", "gac.json", ".safetensors")


def make_data(**batches: int) -> VideoMattingDataModule:
    """Return calibration sequences and evaluation clips of the generated frames."""
    if FIRST:
        source = {"source": "evaluation", "composites": "clips"}
    else:
        from ptq4vm.data import EvaluationTree

        source = {"source": EvaluationTree("clips")}
    return VideoMattingDataModule(
        root=Path(), evaluation="clips", num_sequences=2, seq_length=3, cache_dir=Path("cache"),
        **source, **SIZE, **batches,
    )  # fmt: skip


def make_run(output: Path) -> None:
    """Quantize into a run folder."""
    if FIRST:
        from ptq4vm.pipeline import Row

        rows = {"biq": Row("BIQ"), "gac": Row("BIQ + GAC", start="biq")}
        options = {"bits": ["W4A4"], "rows": rows, "block_steps": 2, "gac_epochs": 1}
        quantize(make_data(), output, "stored", "float.pth", **options)
    else:
        from ptq4vm.pipeline import Method, QuantizeSettings

        rows = {"biq": Method("BIQ"), "gac": Method("BIQ + GAC", start="biq")}
        settings = QuantizeSettings(("W4A4",), rows=rows, block_steps=2, gac_epochs=1)
        quantize("stored", make_data(), settings, output, weights="float.pth")


class Stop(Callback):
    """Ends a fit after its first epoch, as a user does."""

    def on_train_epoch_start(self, trainer: L.Trainer, module: L.LightningModule) -> None:
        if trainer.current_epoch == 1:
            raise KeyboardInterrupt


def fit(phase: L.LightningModule, epochs: int, stop: Path | None = None) -> None:
    """Run a phase to its end, or keep its checkpoint behind the first epoch as ``stop``."""
    keep = ModelCheckpoint("fit", filename="last", enable_version_counter=False)
    options = {"callbacks": [keep, Stop()]} if stop else {"enable_checkpointing": False}
    trainer = L.Trainer(
        accelerator="cpu", devices=1, logger=False, limit_val_batches=0, max_epochs=epochs,
        enable_progress_bar=False, **options,
    )  # fmt: skip
    with contextlib.suppress(KeyboardInterrupt, SystemExit):
        trainer.fit(phase, datamodule=make_data(batch_size=1, steps_per_epoch=2))
    if stop:
        # Paths of the machine are in the state of ModelCheckpoint.
        checkpoint = torch.load("fit/last.ckpt", weights_only=True) | {"callbacks": {}}
        torch.save(checkpoint, buffer := io.BytesIO())
        stop.write_bytes(gzip.compress(buffer.getvalue(), mtime=0))


def make_sensitivity(path: Path) -> None:
    """Measure each layer alone."""
    if FIRST:
        from ptq4vm.sensitivity import measure_sensitivity

        from ptq4vm.flow import create_flow
        from ptq4vm.graph import load_model
        from ptq4vm.phases import make_teacher
    else:
        from ptq4vm.calibration.sensitivity import measure_sensitivity

        from ptq4vm.calibration import make_teacher
        from ptq4vm.flow import create_flow
        from ptq4vm.graph import load_model
    network, data = load_model("float.pth", "stored"), make_data()
    data.attach(make_teacher(network), create_flow("dis"))
    measure_sensitivity(network, data, ["W4A4"], QConfig(), path=path)


def export(network: torch.nn.Module, path: Path) -> None:
    """Export for ONNX Runtime, as float: integer sums depend on the CPU."""
    if FIRST:
        from ptq4vm.export import export_onnx

        export_onnx(network, 32, 48, path, "onnxruntime")
    else:
        from ptq4vm.deploy import ExportOptions, export_onnx

        export_onnx(network, 32, 48, path, ExportOptions("onnxruntime"))


def write_mattes(output: Path, network: torch.nn.Module) -> None:
    """Write three frames, (T, H, W, 3), and every fourth pixel of each network's last alpha."""
    frames = np.stack([cv2.imread(f"clips/waves/0000/com/{n:04d}.png") for n in range(3)])
    src = torch.from_numpy(frames).movedim(3, 1)[None].float() / 255
    networks = {path: load_quantized(path)[0] for path in sorted(output.rglob("*.safetensors"))}
    mattes = {}
    for path, one in {**networks, output / "graph.onnx": network}.items():
        with torch.inference_mode():
            name = path.relative_to(output).as_posix().replace("/", "|")
            mattes[name] = one.unroll(src).pha[0, -1, 0, ::2, ::2].numpy()
    np.savez_compressed(output / "mattes.npz", frames=frames, **mattes)


def main() -> None:
    """Make everything in a temporary folder, and copy what is kept."""
    output = HERE / sys.argv[1]
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for number in range(2):
            stored_network.write_frames(Path(f"clips/waves/{number:04d}"), 4, number)
        torch.manual_seed(0)
        network = stored_network.StoredNetwork()
        with torch.no_grad():
            for _ in range(20):  # ranges of BatchNorm
                network.train()(torch.rand(2, 1, 3, 32, 48))
            network.head.weight.mul_(10)  # an alpha with contrast
        torch.save(network.eval().state_dict(), "float.pth")
        shutil.copy("float.pth", HERE)
        make_run(Path("run"))
        for path in Path("run").rglob("*"):
            if path.name.endswith(KEPT):
                (output / path).parent.mkdir(parents=True, exist_ok=True)
                text = path.suffix == ".json"
                # No paths or names of the machine.
                content = path.read_bytes().replace(folder.encode(), b"/home/user") if text else b""
                (output / path).write_bytes(content or path.read_bytes())
        record = json.loads((output / "run/run.json").read_text())
        record["starts"][0] |= {"machine": "Linux", "git": None}
        (output / "run/run.json").write_text(json.dumps(record, indent=2) + "\n")
        given = {"network": "stored", "weights": "float.pth"}
        full = QConfig("W8A8", placement="full")
        fit(BlockReconstructionModule(**given, qconfig=full, output=output / "full.safetensors"), 3)
        if FIRST:
            equalized = QConfig("W4A4", equalize=True)
            path = output / "equalized.safetensors"
            fit(BlockReconstructionModule(**given, qconfig=equalized, output=path), 3)
        biq = BlockReconstructionModule(**given, qconfig=QConfig("W4A8"))
        fit(biq, 3, output / "biq.ckpt.gz")
        start = output / "run/w4a4/biq.safetensors"
        fit(GACModule(start, "float.pth"), 2, output / "gac.ckpt.gz")
        make_sensitivity(output / "sensitivity.json")
        export(network, output / "graph.onnx")
        write_mattes(output, network)
        os.chdir(HERE)


if __name__ == "__main__":
    main()
