"""Data settings that come from a checkpoint, or from several options."""

from contextlib import suppress

import pytest
import torch
import yaml

from ptq4vm.cli import main
from ptq4vm.data import VideoMattingDataModule


@pytest.mark.parametrize(("saved", "framing"), [({}, None), ({"framing": None}, "whole")])
def test_the_datamodule_of_a_checkpoint_keeps_its_framing(tmp_path, saved, framing):
    others = VideoMattingDataModule().hparams
    saved = {name: value for name, value in others.items() if name != "framing"} | saved
    content = {"datamodule_hyper_parameters": saved, "pytorch-lightning_version": "2.6.0"}
    torch.save(content, tmp_path / "last.ckpt")
    data = VideoMattingDataModule.load_from_checkpoint(tmp_path / "last.ckpt")
    assert data.settings().get("framing") == framing  # center is stored as none


@pytest.mark.slow
def test_an_appended_source_joins_the_built_in_clips(capsys):
    line = "fit --config demo/biq.yaml --data.source+ Videos --data.root clips --print_config"
    with suppress(SystemExit):
        main(line.split())
    sources = yaml.safe_load(capsys.readouterr().out)["data"]["source"]
    assert [source["class_path"].rpartition(".")[2] for source in sources] == ["Builtin", "Videos"]
