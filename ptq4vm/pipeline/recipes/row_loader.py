"""Load the fit of a row, with the options that the user has given to all rows."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from jsonargparse import ArgumentParser

from ptq4vm import phases
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.model_files import SLIM_CHECKPOINT
from ptq4vm.parsing.argv import normalize_arguments, split_options
from ptq4vm.pipeline.lightning_cli.phase_cli import PhaseCLI
from ptq4vm.pipeline.lightning_cli.python_options import PythonOptions
from ptq4vm.pipeline.recipes.rows import Recipe, Row
from ptq4vm.recipes import find_classes_beside
from ptq4vm.settings.choices import import_class
from ptq4vm.settings.qconfig import QConfig
from ptq4vm.settings.sources import read_sources

_SET_BY_QUANTIZE = {
    "trainer.default_root_dir": "Give --output instead",
    "model.output": "Give --output instead",
    "ckpt_path": "The same command resumes by itself",
}


class RowLoader:
    """Loads the rows of a recipe as `ptq4vm fit` would.

    The user's files and options override those of a row. ``--model.NAME`` goes to the rows whose
    class has that argument, and every other option to all rows.

    Args:
        recipe: the rows, and the options of its bits.
        argv: the user's files and options.
        objects: those of the options that are Python objects.
        data: a datamodule that replaces the data settings of every row.
        seed: seed of the rows that state none; None for the default of `fit`.
    """

    def __init__(
        self,
        recipe: Recipe,
        argv: Sequence[str],
        objects: PythonOptions,
        data: VideoMattingDataModule | None = None,
        seed: int | None = None,
    ) -> None:
        self.rows, self.bits, self.seed = recipe.rows, recipe.bits, seed
        self._objects, self._data = objects, data
        self._of_models, self._of_all = split_options(argv, "--model")
        typed = {arg.partition("=")[0].removeprefix("--") for arg in argv}
        for name in typed & _SET_BY_QUANTIZE.keys():
            raise PTQ4VMError(f"quantize sets --{name} for each fit. {_SET_BY_QUANTIZE[name]}.")
        if data is not None and any(key.startswith("data.") for key in _read_settings(argv)):
            raise PTQ4VMError(
                "The datamodule has all settings of the data. Leave their options out."
            )
        if recipe.seeds and "seed_everything" in _read_settings(argv):
            raise PTQ4VMError("The recipe has seeds. Leave --seed_everything out.")
        self._classes = {name: self._find_class(row) for name, row in self.rows.items()}
        if self.is_slim([*self.rows][-1]):
            raise PTQ4VMError("The last row gives a float model. Add a row that quantizes it.")
        self._require_starts("model.checkpoint" in typed)

    def _require_starts(self, is_given: bool) -> None:
        """Check that GAC tunes the model that the user means, and not a shipped file's example."""
        tuning = [
            name for name, kind in self._classes.items() if issubclass(kind, phases.GACModule)
        ]
        loose = [name for name in tuning if self.rows[name].start is None]
        if is_given and tuning and not loose:
            raise PTQ4VMError("Each row of GAC has a start. Leave --model.checkpoint out.")
        for name in loose:
            sources = read_sources(normalize_arguments("fit", self._argv(name))[0])
            if all(each.is_shipped for each in sources if "model.checkpoint" in each.paths):
                raise PTQ4VMError(
                    f"The row {name} tunes a quantized model. Name an earlier row as its start, or "
                    "a model with model.checkpoint in its options."
                )

    def is_slim(self, name: str) -> bool:
        """Return whether a row learns a float model, which all bits share."""
        return issubclass(self._classes[name], phases.SlimModule)

    def takes_bits(self, name: str) -> bool:
        """Return whether a row quantizes a float model, and so chooses the bits."""
        return issubclass(self._classes[name], phases.BlockReconstructionModule)

    def default_bits(self) -> list[str]:
        """Return the bits of the recipe, or those that its rows and the user's options state."""
        if self.bits:
            if "model.qconfig.bits" in _read_settings([*self._of_all, *self._of_models]):
                raise PTQ4VMError(f"The recipe has the bits {[*self.bits]}. Choose with --bits.")
            return [*self.bits]
        bits = {
            str(_read_settings(self._argv(name)).get("model.qconfig.bits", QConfig.bits))
            for name in filter(self.takes_bits, self.rows)
        }
        if len(bits) != 1:
            raise PTQ4VMError(
                f"All rows of a run have the same bits, but these state {sorted(bits) or 'none'}. "
                "Give --bits."
            )
        return [*bits]

    def load(
        self,
        name: str,
        root: Path,
        start: Path | None,
        options: Mapping[str, Any] = {},
        label: str = "",
    ) -> PhaseCLI:
        """Create the phase, the datamodule and the trainer of a row.

        Args:
            name: the row.
            root: the folder of its fits.
            start: the model of its ``start``.
            options: options that override all others.
            label: the bits of the recipe whose options apply.
        """
        last = {**options, "trainer.default_root_dir": root, "model.output": None}
        if start is not None:
            last["model.slim" if start.name == SLIM_CHECKPOINT else "model.checkpoint"] = start
        argv = [*self._argv(name, label), *PythonOptions(last).argv]
        argv, configurations = normalize_arguments("fit", argv)
        cli = PhaseCLI("fit", argv, configurations, self._objects)
        if self._data is not None:
            cli.datamodule = self._data
            chosen = cli.model.chosen  # what was chosen for the row's own data isn't used
            cli.model.chosen = {key: chosen[key] for key in chosen if not key.startswith("data.")}
            cli.model.choose_data(self._data, cli.trainer.check_val_every_n_epoch)
        return cli

    def _argv(self, name: str, label: str = "") -> list[str]:
        row = self.rows[name]
        if self.takes_bits(name):
            row = replace(row, options=row.options | self.bits.get(label, {}))
        argv = [*_row_argv(row), *self._of_all, *self._model_argv(name)]
        if self.seed is None:
            return argv
        return [f"--config={json.dumps({'seed_everything': self.seed})}", *argv]

    def _model_argv(self, name: str) -> list[str]:
        """Return the row's share of the ``--model`` options. Its parser refuses unknown ones."""
        if len(self.rows) == 1 or not self._of_models:
            return self._of_models
        arguments = {row: _list_arguments(kind) for row, kind in self._classes.items()}
        argv = []
        for option in self._of_models:
            key = option.partition("=")[0].replace(".init_args.", ".").removesuffix("+")
            argument = key.removeprefix("--model.").partition(".")[0]
            takers = [row for row in self.rows if argument in arguments[row]]
            if name in takers or not takers:
                argv.append(option)
        return argv

    def _find_class(self, row: Row) -> type:
        argv, _ = normalize_arguments("fit", [*_row_argv(row), *self._of_all, *self._of_models])
        sources = read_sources(argv)
        find_classes_beside([*row.files, *(source.file for source in sources if source.file)])
        path = None
        for source in sources:
            model = source.settings.get("model", source.settings.get("model.class_path"))
            path = (model.get("class_path") if isinstance(model, dict) else model) or path
        if not isinstance(path, str):
            raise PTQ4VMError(f"{json.dumps(row.config)} names no phase. Give model a class_path.")
        return import_class(path if "." in path else f"{phases.__name__}.{path}")  # type: ignore[no-any-return]


def _row_argv(row: Row) -> list[str]:
    """Return a row's files and options. Both become configurations, which the user's follow."""
    options, _ = normalize_arguments("fit", PythonOptions(row.options).argv)
    texts = [json.dumps(source.settings) for source in read_sources(options)]
    return [f"--config={config}" for config in (*row.files, *texts)]


def _read_settings(argv: Sequence[str]) -> dict[str, Any]:
    """Return the values that files and options give, by dotted key."""
    sources = read_sources(normalize_arguments("fit", argv)[0])
    return {key: value for source in sources for key, value in source.paths.items()}


def _list_arguments(kind: type) -> set[str]:
    names = ArgumentParser().add_class_arguments(kind, fail_untyped=False)
    return {name.partition(".")[0] for name in names}
