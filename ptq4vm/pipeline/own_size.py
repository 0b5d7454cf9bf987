"""A recipe's clips, suited to a network that has a size of its own, or no memory."""

from collections.abc import Collection
from typing import Any

import torch

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.models.base import MattingModel
from ptq4vm.models.registry import create_model, float_network, origin_of
from ptq4vm.settings.quantize import QuantizeSettings
from ptq4vm.settings.stated import is_stated

_MOST_PIXELS = 2**23
"""Of one frame from each sequence, or from each scored clip: time and disk grow with them."""
_FEWEST_SEQUENCES, _FEWEST_SCORED = 8, 2
_SCORED_CLIPS = 8


def suited_settings(
    data: VideoMattingDataModule, network: MattingModel, stated: Collection[str], *, has_gac: bool
) -> dict[str, Any]:
    """Return the arguments of the datamodule that change for a network, except stated ones.

    Args:
        data: as a recipe or a shipped configuration has it.
        network: the float network.
        stated: paths of the settings that the user has given.
        has_gac: the clips are for global calibration too, which may compare frames.
    """
    suited: dict[str, Any] = {}
    size = network.own_size or network.fixed_size
    if size is not None:
        if not is_stated("data.height", stated) and not is_stated("data.width", stated):
            # It sees whole frames at this size, whatever theirs is, so no crops are needed.
            suited |= {"height": size[0], "width": size[1], "enlarge": 1.0}
        frames = _MOST_PIXELS // (size[0] * size[1])
        suited["num_sequences"] = min(data.num_sequences, max(frames, _FEWEST_SEQUENCES))
        if scored := data.hparams["eval_frames"]:
            suited["eval_frames"] = min(scored, max(frames // _SCORED_CLIPS, _FEWEST_SCORED))
    if not has_gac and all(block.state is None for block in network.blocks()):
        # Further frames of a sequence would show it nearly the same again.
        suited |= {"seq_length": 1, "settle": min(data.hparams["settle"], 1)}
    return {
        name: value
        for name, value in suited.items()
        if value != data.hparams[name] and not is_stated(f"data.{name}", stated)
    }


def suited_data(
    data: VideoMattingDataModule,
    network: str | MattingModel,
    settings: QuantizeSettings,
    stated: Collection[str],
) -> VideoMattingDataModule:
    """Return the clips of a run of ``quantize``, with :func:`suited_settings`."""
    if isinstance(network, str):
        network = _create(network)
    has_gac = any(method.start is not None for method in settings.methods.values())
    changes = suited_settings(data, network, stated, has_gac=has_gac)
    return data._with_settings(**changes) if changes else data


def _create(name: str) -> MattingModel:
    """Return the network with any weights. On one thread, so that the process can still fork."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        return float_network(name) if origin_of(name) else create_model(name)
    finally:
        torch.set_num_threads(threads)
