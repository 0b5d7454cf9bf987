"""The table of BIQ's blocks in W&B, and the scores that show what is to blame."""

import json

import lightning.pytorch as L
import pytest
import tiny
import torch
from jobs import QUIET, end_wandb, make_data
from lightning.pytorch.loggers import WandbLogger
from wandb_runs import read_history

from ptq4vm import BlockReconstructionModule, GACModule
from ptq4vm.data.evaluation.loader import collate_chunk

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]


def fit(phase, data, folder, **options):
    """Fit with an offline run of W&B, and return the rows of its history."""
    folder.mkdir()
    options = {"limit_val_batches": 1.0, "num_sanity_val_steps": -1, **options}
    logger = WandbLogger(save_dir=folder, offline=True)
    trainer = L.Trainer(**{**QUIET, "logger": logger, "default_root_dir": folder, **options})
    try:
        trainer.fit(phase, datamodule=data)
    finally:
        end_wandb()
    return read_history(folder)


def test_a_fit_logs_what_is_to_blame(tmp_path, cache):
    torch.manual_seed(0)
    network, data = tiny.TinyMatting().eval(), make_data(cache)
    biq = BlockReconstructionModule(network, qconfig="W4A4")
    history = fit(biq, data, tmp_path / "biq", check_val_every_n_epoch=2)
    start, second, last = (row["val/mad_to_float"] for row in history if "val/mad" in row)
    assert start == pytest.approx(0, abs=0.01)  # cached mattes have 16 bits

    (logged,) = [row["blocks.path"] for row in history if "blocks.path" in row]
    table = json.loads(next((tmp_path / "biq").rglob(logged)).read_text())
    columns = dict(zip(table["columns"], zip(*table["data"], strict=True), strict=True))
    assert columns["number"] == (1, 2, 3)
    assert columns["block"] == ("encoder", "recurrent", "head")
    assert columns["difference"] == pytest.approx((None, second, last))
    assert columns["rise"] == pytest.approx((None, second - start, last - second))
    assert columns["rise since block"] == (None, 0, 2)

    layer, src = biq.network.encoder[0], collate_chunk([data.evaluation_set[0]]).src[0]
    grid = layer.input_quantizer
    codes = ((src - layer.input_shift) / layer.input_scale / grid.scale).round() + grid.zero_point
    clipped = ((codes < 0) | (codes > grid.spec.quant_max)).float().mean()
    assert columns["clipped share"][0] == pytest.approx(float(clipped), abs=1e-6)
    assert 0 < max(columns["clipped share"]) < 1
    assert not any("biq/soft" in row for row in history)

    gac = GACModule(biq, lr=1.0, scale_lr=1.0, warmup_steps=None, average=0.0)
    history = fit(gac, data, tmp_path / "gac", max_epochs=1)
    before = next(row for row in history if "val/mad" in row)
    assert before["val/mad_to_float"] == pytest.approx(last, rel=0.01)
    (end,) = [row for row in history if "change/kept_start" in row]
    assert end["change/kept_start"] == 1
    assert end["result/worst_clip_noise_ratio"] == pytest.approx(end["start/noise_ratio"])
    assert end["last/worst_clip_noise_ratio"] > end["result/worst_clip_noise_ratio"]
