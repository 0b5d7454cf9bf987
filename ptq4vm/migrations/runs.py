"""Migrations of the files in the run folders of the first release, to format 2.

Those of the second have its names already, and pass as they are.
"""

from collections.abc import Mapping
from typing import Any

from ptq4vm.migrations.configs import BESIDE_SOURCE, SOURCES, current_qconfig

Content = Mapping[str, Any]

_PHASES: dict[str, dict[str, Any]] = {
    "block_reconstruction": {
        "absolute_scales": False, "affine_lr": 0.0, "drop_prob": 0.5, "flow": "dis",
        "flow_weights": None, "granularity": "block", "learn_rounding": True, "learn_scales": True,
        "rounding": "adaround", "rounding_lr": 0.01, "rounding_weight": 0.01, "scale_inputs": False,
        "scale_lr": 0.001, "warmup": 0.2,
    },
    "gac": {
        "absolute_scales": False, "affine": "per_channel", "average": 0.0, "coherence_weight": 0.0,
        "feature_weight": 0.0, "fgr_weight": 0.1, "flow": "dis", "flow_weight": 0.05,
        "flow_weights": None, "l1_weight": 1.0, "lr": 0.001, "max_grad_norm": 1.0,
        "mse_weight": 5.0, "scale_bias": False, "state_weight": 0.02, "teacher_weight": 0.5,
        "truth_weight": 0.5, "weight_lr": 0.0, "window": None,
    },
}  # fmt: skip
"""What the first release did where its settings say nothing."""
_ROWS: dict[str, dict[str, Any]] = {
    "rtn": {
        "title": "round to nearest",
        "options": {"learn_rounding": False, "learn_scales": False},
    },
    "biq": {"title": "BIQ"},
    "gac": {"title": "BIQ + GAC", "start": "biq", "options": {"flow_weight": 0.0}},
    "ofa": {"title": "BIQ + GAC + OFA", "start": "biq"},
}
"""The rows of its table where the settings name none."""
_METHOD: dict[str, Any] = {"start": None, "options": {}, "qconfig": {}, "checkpoint": None}


def run_settings(settings: Content) -> dict[str, Any]:
    """Migrate the settings of a run, ``settings.json``."""
    if "edge_bits" not in settings["qconfig"]:
        return dict(settings)
    phases = {name: every | (settings[name] or {}) for name, every in _PHASES.items()}
    rows = {name: _METHOD | row for name, row in (settings["rows"] or _ROWS).items()}
    # With a target, the present default widens the range of weights whose sums may saturate.
    added = {"small_layers": 0.0, "weight_range": "full" if settings["target"] else "auto"}
    qconfig = current_qconfig(settings["qconfig"]) | added
    migrated = {**settings, **phases, "rows": rows, "qconfig": qconfig, "scale": 1.0}
    migrated["content"] = None  # fingerprints of weights and clips, which aren't known
    migrated["data"] = _data(settings["data"])
    # A share of all operations, not of those above W4A4: no present value equals it.
    budget = settings.get("budget")
    migrated["budget"] = None if budget is None else f"{budget} of all operations"
    return migrated | ({"equalized": True} if settings["qconfig"]["equalize"] else {})


def _data(data: Content) -> dict[str, Any]:
    sources = []
    for name in data["sources"]:
        kind, keys = SOURCES[name]
        extra = {"names": None} if kind == "Videos" else {}
        sources.append({"source": kind, **extra, **{key: data[key] for key in keys}})
    others = {key: value for key, value in data.items() if key not in BESIDE_SOURCE}
    return {**others, "sources": sources, "settle": 0, "score_held_out": False}


def results(table: Content, *, settings: Content | None = None) -> dict[str, Any]:
    """Migrate a table of results or of a benchmark.

    Args:
        table: content of the file.
        settings: present settings of the run whose ``metrics.json`` it is; they tell the bits and
            the method of each row.
    """
    rows = table["rows"]
    if not any("extra" in row for row in rows):
        return dict(table)
    if any("fps" in (row["extra"] or {}) for row in rows):
        return {**table, "rows": [_speed(row) for row in rows]}
    migrated = [_row(row) for row in rows]
    if settings is not None:
        migrated[0]["method"] = "float"
        _name_methods(migrated[1:], settings)
    return {**table, "rows": migrated}


def _row(row: Content) -> dict[str, Any]:
    extra = row["extra"] or {}
    cost = {name: row[name] for name in ("size_mb", "bit_operations")}
    cost |= {name: extra.get(name) for name in ("peak_gb", "minutes")}
    fields = {name: row[name] for name in ("name", "bits", "placement", "metrics")}
    return {**fields, "cost": cost, **_distances(extra), "method": "", "plan": ""}


def _distances(values: Content) -> dict[str, Any]:
    """Return the distances to the float network, on evaluation clips and on held-out people."""
    distances: dict[str, Any] = {"fidelity": None, "held_out": None}
    for name, form in (("fidelity", "{}_to_float"), ("held_out", "held_out_{}")):
        if form.format("mad") in values:
            distances[name] = {key: values[form.format(key)] for key in ("mad", "dtssd")}
    return distances


def _name_methods(rows: list[dict[str, Any]], settings: Content) -> None:
    """Set bits and method of rows that lie in the order of the bits, as many for each."""
    plans, methods = settings["bits"], settings["rows"]
    rows_per_plan = len(rows) // len(plans)
    for index, plan in enumerate(plans):
        unused = dict(methods)
        for row in rows[index * rows_per_plan : (index + 1) * rows_per_plan]:
            key = next(key for key, method in unused.items() if method["title"] == row["name"])
            del unused[key]
            row.update(plan=plan, method=key)


def _speed(row: Content) -> dict[str, Any]:
    runtime, _, layers = row["placement"].partition(" (")
    figures = {"median_ms": "median ms", "p90_ms": "p90 ms", "fps": "fps", "memory_mb": "peak MB"}
    return {
        "model": row["name"],
        "runtime": runtime,
        "layers": layers.removesuffix(")"),
        **{name: row[name] for name in ("bits", "size_mb")},
        **{name: row["extra"][key] for name, key in figures.items()},
    }


def scores(values: Content) -> dict[str, Any]:
    """Migrate the scores of one network; of which one, the file doesn't say."""
    if "metrics" in values:
        return dict(values)
    truth = {
        name: value
        for name, value in values.items()
        if not name.endswith("_to_float") and not name.startswith("held_out_")
    }
    return {"network": None, "metrics": truth, **_distances(values)}


def sensitivity(file: Content) -> dict[str, Any]:
    """Migrate the errors of single layers; on which sequences, the file doesn't say."""
    settings = file["settings"]
    if "float_modules" not in settings["qconfig"]:
        return dict(file)
    qconfig = current_qconfig(settings["qconfig"]) | {"small_layers": 0.0, "weight_range": "auto"}
    return {**file, "settings": {**settings, "calibration": None, "qconfig": qconfig}}


def verdict_of_one_file(verdict: Mapping[str, Any]) -> dict[str, Any]:
    """Format 2 to 3: a folder had one verdict, on its file for every frame size."""
    return {"files": [{"file": "model.onnx", "clips": verdict["clips"]}]}
