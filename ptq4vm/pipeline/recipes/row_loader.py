"""Load the fit of a row, with the options that the user has given to all rows."""

from collections.abc import Mapping, Sequence
from functools import cache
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
from ptq4vm.settings.batches import with_other_batch_size
from ptq4vm.settings.choices import import_class
from ptq4vm.settings.defaults import AUTO
from ptq4vm.settings.qconfig import QConfig
from ptq4vm.settings.sources import read_sources
from ptq4vm.utils.yaml_files import as_yaml

_SET_BY_QUANTIZE = {
    "trainer.default_root_dir": "Give --output instead",
    "model.output": "Give --output instead",
    "ckpt_path": "The same command resumes by itself",
}
_BATCH_SIZES = ("data.batch_size", "data.global_batch_size")
_SEEDS = ("seed_everything", "data.seed")


class RowLoader:
    """Loads the rows of a recipe as `ptq4vm fit` would.

    The user's files and options override those of a row. Of these, and of the options that the
    recipe gives to all rows, ``model.NAME`` goes to the rows whose class has that argument.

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
        self.recipe, self._objects, self._data = recipe, objects, data
        self._of_models, self._of_all = split_options(argv, "--model")
        typed = {arg.partition("=")[0].removeprefix("--") for arg in argv}
        for name in typed & _SET_BY_QUANTIZE.keys():
            raise PTQ4VMError(f"quantize sets --{name} for each fit. {_SET_BY_QUANTIZE[name]}.")
        if data is not None and any(key.startswith("data.") for key in _read_settings(argv)):
            raise PTQ4VMError(
                "The datamodule has all settings of the data. Leave their options out."
            )
        # The seeds of a row have the same class, so each row is read once.
        self._examples = {recipe.split_name(name)[0]: name for name in self.rows}
        if recipe.seeds:
            self._require_no_seed(argv)
        classes = {row: self._find_class(self.rows[name]) for row, name in self._examples.items()}
        self._classes = {name: classes[recipe.split_name(name)[0]] for name in self.rows}
        if self.is_slim([*self.rows][-1]):
            raise PTQ4VMError("The last row gives a float model. Add a row that quantizes it.")
        self._require_starts("model.checkpoint" in typed)

    def _require_no_seed(self, argv: Sequence[str]) -> None:
        """Refuse every seed that would replace those of a study, or that they would replace."""
        places = {"the options of quantize": argv}
        places["the config and options of all rows"] = _row_argv(self.recipe.shared)
        for row, name in self._examples.items():
            places[row] = _row_argv(self.rows[name])
        for label, options in self.bits.items():
            places[f"the bits {label}"] = _row_argv(Row(options=options))
        for place, arguments in places.items():
            settings = _read_settings(arguments)
            for key in _SEEDS:
                if settings.get(key, AUTO) != AUTO:
                    raise PTQ4VMError(f"The recipe has seeds. Leave {key} out of {place}.")
        if self._data is not None and "seed" in self._data._stated:
            raise PTQ4VMError("The recipe has seeds. Leave seed out of the datamodule.")

    def _require_starts(self, is_given: bool) -> None:
        """Check that GAC tunes the model that the user means, and not a shipped file's example."""
        names = self._examples.values()
        tuning = [name for name in names if issubclass(self._classes[name], phases.GACModule)]
        loose = [name for name in tuning if self.rows[name].start is None]
        if is_given and tuning and not loose:
            raise PTQ4VMError("Each row of GAC has a start. Leave --model.checkpoint out.")
        for name in loose:
            sources = read_sources(normalize_arguments("fit", self._argv(name))[0])
            if all(each.is_shipped for each in sources if "model.checkpoint" in each.paths):
                raise PTQ4VMError(
                    f"The row {self.recipe.split_name(name)[0]} tunes a quantized model. Name an "
                    "earlier row as its start, or a model with model.checkpoint in its options."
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
            for name in filter(self.takes_bits, self._examples.values())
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
        bits = label if label and not self.is_slim(name) else cli.model.model_bits
        cli.record.facts["labels"] = {"row": self.recipe.split_name(name)[0], "bits": bits}
        if self._data is not None:
            cli.datamodule = self._data
            chosen = cli.model.chosen  # what was chosen for the row's own data isn't used
            cli.model.chosen = {key: chosen[key] for key in chosen if not key.startswith("data.")}
            cli.model.choose_data(self._data, cli.trainer.check_val_every_n_epoch)
        return cli

    def _argv(self, name: str, label: str = "") -> list[str]:
        row, shared, (_, seed) = self.rows[name], self.recipe.shared, self.recipe.split_name(name)
        of_all = {key: x for key, x in shared.options.items() if self._takes(name, key)}
        of_bits = self.bits.get(label, {}) if self.takes_bits(name) else {}
        of_seed = {} if seed is None else {"seed_everything": seed}
        options: dict[str, Any] = {}
        for group in (of_all, row.options, of_bits, of_seed):
            options |= with_other_batch_size(group, "data.")
        row = Row([*row.files, *shared.files], None, options)
        of_models = [x for x in self._of_models if self._takes(name, x.partition("=")[0])]
        argv = [*_row_argv(row), *self._of_all, *of_models]
        if self.seed is None:
            return argv
        return [f"--config={as_yaml({'seed_everything': self.seed})}", *argv]

    def _takes(self, name: str, option: str) -> bool:
        """Return whether a row gets an option of all rows. Its parser refuses unknown ones."""
        key = option.removeprefix("--").replace(".init_args.", ".").removesuffix("+")
        kinds = set(self._classes.values())
        if len(kinds) == 1 or not key.startswith("model."):
            return True
        argument = key.split(".")[1]
        takers = {kind for kind in kinds if argument in _list_arguments(kind)}
        return self._classes[name] in takers or not takers

    def _find_class(self, row: Row) -> type:
        shared = self.recipe.shared
        row = Row([*row.files, *shared.files], None, shared.options | row.options)
        argv, _ = normalize_arguments("fit", [*_row_argv(row), *self._of_all, *self._of_models])
        sources = read_sources(argv)
        find_classes_beside([*row.files, *(source.file for source in sources if source.file)])
        path = None
        for source in sources:
            model = source.settings.get("model", source.settings.get("model.class_path"))
            path = (model.get("class_path") if isinstance(model, dict) else model) or path
        if not isinstance(path, str):
            raise PTQ4VMError(f"{as_yaml(row.config)} names no phase. Give model a class_path.")
        return import_class(path if "." in path else f"{phases.__name__}.{path}")  # type: ignore[no-any-return]


def _row_argv(row: Row) -> list[str]:
    """Return a row's files and options. Both become configurations, which the user's follow."""
    sizes = {key: x for key, x in row.options.items() if key in _BATCH_SIZES}
    others = {key: x for key, x in row.options.items() if key not in sizes}
    options, _ = normalize_arguments("fit", PythonOptions(others).argv)
    texts = [as_yaml(source.settings) for source in read_sources(options)]
    if sizes:  # a row gives both at once, as a file does
        texts.append(as_yaml({"data": {key.removeprefix("data."): sizes[key] for key in sizes}}))
    return [f"--config={config}" for config in (*row.files, *texts)]


def _read_settings(argv: Sequence[str]) -> dict[str, Any]:
    """Return the values that files and options give, by dotted key."""
    sources = read_sources(normalize_arguments("fit", argv)[0])
    return {key: value for source in sources for key, value in source.paths.items()}


@cache
def _list_arguments(kind: type) -> set[str]:
    names = ArgumentParser().add_class_arguments(kind, fail_untyped=False)
    return {name.partition(".")[0] for name in names}
