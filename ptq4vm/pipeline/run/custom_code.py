"""The custom classes of a run: what ``settings.json`` stores of them, and what a change means."""

import os
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ptq4vm.phases.fitting.requeue import is_restarted, slurm_job
from ptq4vm.reporting.run_folder import CODE_ORIGIN, read_record
from ptq4vm.utils import distributed
from ptq4vm.utils.files import is_owned
from ptq4vm.utils.user_code import describe_edits, digest_classes, digest_files, edited_classes

Settings = Mapping[str, Any]


def describe_code(classes: Sequence[type]) -> dict[str, Any]:
    """Return the entries of ``settings.json`` for the custom ones among these classes, if any."""
    code = digest_classes(classes)
    if not code:
        return {}
    files, cells = digest_files(classes)
    return {"code": code, CODE_ORIGIN: {"files": files, "cells": cells, "slurm_job": slurm_job()}}


def describe_change(stored: Settings, now: Settings) -> str:
    """Return what has changed, such as ``the code of Mine``; empty if nothing is known to have."""
    if edits := describe_edits(stored.get("code"), now.get("code", {})):
        return edits
    edited = _with_edited_files(stored, now)
    return f"the files of {', '.join(edited)}" if edited else ""


def _with_edited_files(stored: Settings, now: Settings) -> list[str]:
    before, files = (each.get(CODE_ORIGIN, {}).get("files", {}) for each in (stored, now))
    return [name for name in files if before.get(name, files[name]) != files[name]]


def needs_new_run(folder: Path, stored: Settings, now: Settings) -> bool:
    """Return whether a change of custom code keeps a job from reusing or resuming this run."""
    if not describe_change(stored, now):
        return False
    is_edited = edited_classes(stored.get("code"), now["code"], with_values=False)
    # In a cell, an edited constant looks like any other variable.
    if is_edited or _with_edited_files(stored, now) or now[CODE_ORIGIN]["cells"]:
        return True
    job = stored.get(CODE_ORIGIN, {}).get("slurm_job") or ""
    if is_restarted() and job == slurm_job():
        return False
    if read_record(folder).get("finished"):
        return True
    # A variable such as the start time differs in every job, and must not keep one from resuming.
    # But jobs that run side by side may differ in nothing else, and each needs its own folder.
    _, _, task = job.partition("_")
    is_other_task = task not in ("", os.environ.get("SLURM_ARRAY_TASK_ID", task))
    return is_other_task or (distributed.is_main_process() and is_owned(folder))


def keep_stored_code(folder: Path, stored: Settings, now: Settings) -> dict[str, Any]:
    """Return the settings to store in a run's folder, and warn if its variables have changed.

    The run keeps its first digests, since the old values did part of its work.
    """
    changed = describe_change(stored, now)
    if not changed:
        return dict(now)
    warnings.warn(
        f"Since {folder} was started, {changed} changed. Its finished work is kept. If the change "
        "affects the model, choose another --output.",
        stacklevel=1,
    )
    origin = stored.get(CODE_ORIGIN, now[CODE_ORIGIN]) | {"slurm_job": slurm_job()}
    return {**now, "code": stored["code"], CODE_ORIGIN: origin}
