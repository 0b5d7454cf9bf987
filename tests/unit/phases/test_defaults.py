"""A setting that is left out is chosen by the bits and the network; a stated one stays."""

from dataclasses import asdict
from pathlib import Path

import pytest
import tiny
import yaml
from jobs import NEAREST

from ptq4vm import BlockReconstructionModule, QConfig, VideoMattingDataModule
from ptq4vm.data import Auto
from ptq4vm.migrations.configs import upgrade_config

RECORDS = NEAREST.parents[1] / "settings"
BASELINE = yaml.safe_load((RECORDS / "baseline.yaml").read_text())
EARLIER = NEAREST.parents[1] / "earlier"


def make_biq(qconfig, **settings):
    return BlockReconstructionModule(tiny.TinyMatting().eval(), qconfig=qconfig, **settings)


def data_for(phase, *arguments, **settings):
    data = VideoMattingDataModule(*arguments, **settings)
    phase.choose_data(data, validation_interval=4)
    return data


@pytest.mark.parametrize(
    ("name", "qconfig"),
    [("w8a8", "W8A8"), ("w4a8", QConfig("W4A8", small_layers=0.12)), ("w4a4", "W4A4")],
)
def test_the_defaults_are_the_recorded_values_of_the_full_fits(name, qconfig, random_rvm):
    record = yaml.safe_load((RECORDS / f"fit-biq_{name}.yaml").read_text())["rvm_mobilenetv3"]
    phase = BlockReconstructionModule(random_rvm, qconfig=qconfig)
    assert asdict(phase.settings) == BASELINE["BlockReconstructionSettings"] | record["model"]
    assert phase.qconfig == QConfig(**BASELINE["QConfig"] | record["qconfig"])
    assert dict(data_for(phase).hparams) == BASELINE["data"] | record["data"]


def test_four_bits_mean_four_bits():
    assert make_biq("W4A8").qconfig.small_layers == 0


@pytest.mark.parametrize("bits", ["W8A8", "W4A8", "W4A4"])
@pytest.mark.parametrize("rounding", ["adaround", "codes"])
def test_a_learned_rounding_gets_none_of_the_solvers_defaults(bits, rounding):
    phase = make_biq(bits, rounding=rounding)
    qdrop = BASELINE["BlockReconstructionSettings"]
    assert asdict(phase.settings) == qdrop | {"rounding": rounding}
    assert phase.qconfig == QConfig(**BASELINE["QConfig"] | {"bits": bits})
    assert phase.hparams["target"] is None
    assert data_for(phase).steps_per_epoch == 300


def test_stated_settings_of_the_model_stay():
    stated = {"scale_inputs": False, "drop_prob": 0.5, "affine_lr": 0.0, "retrain_factor": None}
    qconfig = QConfig("W4A4", weight_grid="symmetric", depthwise_granularity="per_tensor")
    for target in (None, "openvino"):
        phase = make_biq(qconfig, target=target, **stated)
        assert (stated | {"target": target}).items() <= phase.hparams.items()
        assert phase.qconfig.weight_grid == "symmetric"
        assert phase.qconfig.depthwise_granularity == "per_tensor"
        assert not phase.chosen.keys() & {*stated, "target", "qconfig.weight_grid"}


def test_a_weight_grid_without_effect_is_told():
    with pytest.warns(UserWarning, match="weight_grid affine has no effect"):
        phase = make_biq(QConfig("W8A8", weight_grid="affine"))
    assert phase.qconfig.weight_grid == "symmetric"


def test_stated_settings_of_the_data_stay_for_every_phase():
    stated = {"num_sequences": 16, "height": 288, "enlarge": 1.0, "settle": 0, "seed": 5}
    stated |= dict.fromkeys(("steps_per_epoch", "global_batch_size", "eval_frames", "val_clips"))
    data = VideoMattingDataModule(**stated)
    for bits, width in (("W8A8", 256), ("W4A4", 384)):
        make_biq(bits).choose_data(data, validation_interval=1)
        assert stated.items() <= data.hparams.items()
        assert (data.size, data.steps_per_epoch) == ((288, width), None)


def test_a_batch_size_replaces_the_chosen_global_one():
    phase = make_biq("W4A4")
    assert data_for(phase, batch_size=1).global_batch_size is None
    data = VideoMattingDataModule()
    data.batch_size, data.steps_per_epoch = 3, 7
    phase.choose_data(data, validation_interval=1)
    assert (data.batch_size, data.global_batch_size, data.steps_per_epoch) == (3, None, 7)


def test_only_the_default_source_gets_the_built_in_people(tmp_path):
    phase = make_biq("W8A8")
    assert data_for(phase, tmp_path).sources == [Auto(photographs=True)]
    assert data_for(phase, tmp_path, Auto()).sources == [Auto(photographs=False)]


@pytest.mark.parametrize(("row", "kind"), [("brecq", "BlockReconstruction"), ("ofa", "GAC")])
def test_a_saved_configuration_gets_no_default_that_its_version_lacked(row, kind):
    saved = yaml.safe_load(Path(EARLIER, f"4db061b/runs/rows_0/w4a4/{row}/config.yaml").read_text())
    upgraded = upgrade_config(saved)
    name = {"brecq": "retrain_factor", "ofa": "vary"}[row]
    assert name not in saved["model"]["init_args"]
    assert upgraded["model"]["init_args"][name] is BASELINE[f"{kind}Settings"][name] is None
    for name in ("colored_light", "global_batch_size", "val_clips"):
        assert name not in saved["data"]
        assert upgraded["data"][name] == BASELINE["data"][name]


def test_a_saved_configuration_stays_all_integer_with_its_ranges(random_rvm):
    path = EARLIER / "0.13.0/runs/biq_w4a8/lightning_logs/version_0/config.yaml"
    saved = upgrade_config(yaml.safe_load(path.read_text()))["model"]["init_args"]
    phase = BlockReconstructionModule(**saved | {"network": random_rvm, "weights": "official"})
    assert phase.qconfig.ignored_modules == ["refiner"]
    assert phase.settings.pooled_headroom is phase.settings.center_foreground is None


def test_a_saved_configuration_keeps_its_clips_and_the_quantizers_of_its_target():
    path = EARLIER / "7eb4e27/runs/biq_w4a8/lightning_logs/version_0/config.yaml"
    saved = yaml.safe_load(path.read_text())
    saved["data"] |= {"root": "clips", "source": None}
    saved["model"]["init_args"]["qconfig"]["depthwise_granularity"] = "per_tensor"
    upgraded = upgrade_config(saved)
    assert upgraded["data"]["source"] == {"class_path": "ptq4vm.data.Auto"}
    phase = make_biq(upgraded["model"]["init_args"]["qconfig"], target="openvino")
    assert phase.qconfig.depthwise_granularity == "per_channel"
