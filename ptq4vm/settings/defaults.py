"""The values of the settings that are left out, by phase, bits and network.

A setting that is left out has the value ``auto``. A stated value, also None, is never changed.
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal

from ptq4vm.settings.batches import with_other_batch_size
from ptq4vm.settings.qconfig import parse_bits

AUTO: Any = "auto"
if TYPE_CHECKING:  # the method sees only chosen values
    AutoBool = bool
    AutoInt = int
    AutoFloat = float
else:
    AutoBool, AutoInt, AutoFloat = (kind | Literal["auto"] for kind in (bool, int, float))

Values = dict[str, Any]

# fmt: off
_BIQ = {
    # The first four columns are for solved weights. A learned rounding is plain QDrop.
    "column":              ("W8A8",      "W4A8",     "W6A6",      "W4A4",     "learned"),
    "target":              ("openvino",  "openvino", "openvino",  "openvino", None),
    "weight_grid":         ("symmetric", "affine",   "symmetric", "affine",   "symmetric"),
    "scale_inputs":        (True,        True,       True,        True,       False),
    "pooled_headroom":     (2.0,         2.0,        None,        None,       None),
    "center_foreground":   (True,        True,       None,        None,       None),
    "drop_prob":           (0.0,         0.0,        0.0,         0.0,        0.5),
    "rounding_lr":         (0.01,        0.015,      0.015,       0.015,      0.01),
    "scale_lr":            (1e-3,        1e-3,       1e-3,        1e-2,       1e-3),
    # With 8-bit activations, the solver has already fitted scale and bias.
    "affine_lr":           (0.0,         0.0,        1e-3,        5e-3,       0.0),
    # No rounding of the float weights makes up for 4-bit activations.
    "retrain_factor":      (None,        None,       None,        31,         None),
    "retrain_rounding_lr": (0.015,       0.015,      0.015,       0.0375,     None),
    "retrain_scale_lr":    (1e-2,        1e-2,       1e-2,        0.025,      None),
    "retrain_affine_lr":   (5e-3,        5e-3,       5e-3,        0.01,       None),
    "global_batch_size":   (2,           2,          1,           8,          2),
    "steps_per_epoch":     (4,           4,          100,         20,         300),
    # The clips follow the bits for every rounding. Below 8-bit activations, small frames give the
    # deep layers ranges that real clips exceed.
    "num_sequences":       (48,          192,        96,          96),
    "height":              (144,         144,        288,         288),
    "width":               (256,         256,        384,         384),
    "enlarge":             (2.0,         2.0,        1.5,         1.5),
    "colored_light":       (0.3,         0.3,        0.1,         0.1),
}
# fmt: on
_CLIPS = {"seq_length": 2, "settle": 3, "eval_frames": 8, "val_clips": 3, "photographs": True}
"""Data of BIQ and GAC. ``photographs`` adds the built-in people and backgrounds."""
_GAC = {"lr": 2.5e-3, "scale_lr": 1e-2, "max_epochs": 12}
_GAC_AFTER_SOLVER = {"lr": 6e-4, "scale_lr": 2.5e-3, "max_epochs": 2}
"""Solved weights leave little error, and the rates for a learned rounding would add to it."""
LARGE_FRAMES = 0.25
"""GAC's ``large_frames: auto``, for a model with a refiner."""
PLAIN_DATA: Values = {
    "num_sequences": 16, "seq_length": 4, "height": 288, "width": 512, "enlarge": 1.0, "settle": 0,
    "seed": 0, "batch_size": 1, "global_batch_size": None, "steps_per_epoch": None,
    "eval_frames": None, "colored_light": 0.0, "val_clips": None, "val_frames": None,
    "photographs": False,
}  # fmt: skip
"""Data without a phase, as for ``evaluate``."""
SLIM: Values = {
    "num_sequences": 96, "seq_length": 3, "settle": 6, "batch_size": 8, "steps_per_epoch": 100,
    "max_epochs": 10,
}  # fmt: skip
"""The slim decoder learns details at the size at which it works, and from real people only."""

_MOST_PIXELS = 2**23
"""Limit on frame pixels times the number of sequences or scored frames, to bound time and disk."""
_BATCH_PIXELS = 2**20
"""Limit on frame pixels times the global batch size, to bound memory."""
_FEWEST_SEQUENCES, _FEWEST_SCORED, _SCORED_CLIPS = 8, 2, 8


def biq_defaults(bits: str, *, solves: bool, learns: bool = True) -> Values:
    """Return the defaults of block reconstruction and of its data.

    Args:
        bits: bits of the model, such as ``W4A8``.
        solves: True if the weights are solved, and False if their rounding is learned.
        learns: False for round-to-nearest, which takes no steps.
    """
    weight_bits, activation_bits = parse_bits(bits)
    if activation_bits < 8:
        column = "W4A4" if activation_bits < 6 else "W6A6"
    else:
        column = "W8A8" if weight_bits == 8 else "W4A8"
    defaults = _CLIPS | _read_column(column)
    if not solves:
        defaults |= _read_column("learned")
    if not learns:
        defaults |= {"global_batch_size": None, "steps_per_epoch": 1}
    return defaults


def _read_column(name: str) -> Values:
    number = _BIQ["column"].index(name)
    return {key: row[number] for key, row in _BIQ.items() if key != "column" and number < len(row)}


def gac_defaults(*, is_solved: bool) -> Values:
    """Return the defaults of GAC and of its data, for a start with solved or learned weights."""
    of_biq = biq_defaults("W4A4", solves=False)  # so that it reuses the cached clips of QDrop
    clips = {name: value for name, value in of_biq.items() if name in PLAIN_DATA}
    return clips | {"steps_per_epoch": 24} | (_GAC_AFTER_SOLVER if is_solved else _GAC)


def choose_data(defaults: Values, stated: Mapping[str, Any], network: Any) -> Values:
    """Return the value of each data setting: stated, or else suited to the phase and the network.

    Args:
        defaults: defaults of the phase. Those that aren't data settings are ignored.
        stated: the data settings that aren't left out.
        network: the float network; None without a phase.
    """
    values = {name: defaults.get(name, plain) for name, plain in PLAIN_DATA.items()}
    values |= with_other_batch_size(stated)
    if network is not None and (size := network.own_size or network.fixed_size):
        values |= _suit_size(size, values, stated)
    return values | dict(stated)


def _suit_size(size: tuple[int, int], values: Values, stated: Mapping[str, Any]) -> Values:
    """Return clips of the size to which a network resizes each frame, and fewer if it is large."""
    suited: Values = {}
    pixels = math.prod(size)
    if stated.keys() & {"height", "width"}:
        pixels = min(pixels, values["height"] * values["width"])
    else:
        suited |= {"height": size[0], "width": size[1], "enlarge": 1.0}
    frames = _MOST_PIXELS // pixels
    suited["num_sequences"] = min(values["num_sequences"], max(frames, _FEWEST_SEQUENCES))
    if scored := values["eval_frames"]:
        suited["eval_frames"] = min(scored, max(frames // _SCORED_CLIPS, _FEWEST_SCORED))
    batch, most = values["global_batch_size"] or 0, max(1, _BATCH_PIXELS // pixels)
    if batch > most and "global_batch_size" not in stated:
        suited["global_batch_size"] = most
        if steps := values["steps_per_epoch"]:
            suited["steps_per_epoch"] = math.ceil(steps * batch / most)
    return suited


def single_frames(bits: str, network: Any) -> Values:
    """Return single frames as the data of BIQ, if successive ones would be redundant.

    Below 8-bit activations, GAC often follows on the same clips, and compares their frames.
    """
    has_state = any(block.state is not None for block in network.blocks())
    return {} if has_state or parse_bits(bits)[1] < 8 else {"seq_length": 1, "settle": 1}
