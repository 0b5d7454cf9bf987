"""``--network PATH`` and ``--config FILE`` of the commands that open a stored model."""

from collections.abc import Sequence

from ptq4vm.errors import PTQ4VMError
from ptq4vm.parsing.argv import split_options
from ptq4vm.recipes import find_classes_beside, with_bases
from ptq4vm.settings.network import merge_network
from ptq4vm.settings.sources import read_sources

_TAKE_WEIGHTS = ("matte", "export", "evaluate", "benchmark")
"""Commands whose model may be a file of float weights, which needs the network's name."""
COMMANDS = (*_TAKE_WEIGHTS, "web", "adapt", "release", "report")
HELP = """
a network of your own:
  --network PATH        function that returns it, such as my_file.make
  --config FILE         YAML file with the key network, such as the config.yaml of a fit. It can
                        run any installed code: use files you trust.
"""


def open_named_network(argv: Sequence[str]) -> str | None:
    """Load the network named in config files or options, and return its name, if there is one."""
    sources = read_sources(argv)
    find_classes_beside(source.file for source in sources if source.file)
    choice = merge_network(sources)
    if choice is None or (isinstance(choice, str) and "." not in choice):
        return choice
    # Import lazily, since `matte` can otherwise run without PyTorch.
    from ptq4vm.models.custom_network import open_network

    return open_network(choice)


def with_opened_network(command: str, argv: list[str]) -> list[str]:
    """Load the network from ``--config`` or ``--network``, and remove both options from argv.

    Commands that accept a weights file get ``--network=NAME`` instead.
    """
    naming, others = split_options(argv, "--config", "--network")
    if not naming:
        return argv
    bases = [file for each in read_sources(naming) if each.file for file in with_bases(each.file)]
    naming = [*(f"--config={file}" for file in bases), *naming]
    stated = {path: x for source in read_sources(naming) for path, x in source.paths.items()}
    name = open_named_network(naming) or stated.get("model.network")
    if name is None:
        raise PTQ4VMError(
            f"Found no network in {naming[-1]}. `{command}` reads only the key network of a file: "
            "check its path and its content."
        )
    weights = stated.get("weights", stated.get("model.weights"))
    if weights not in (None, "official") and {name, f"--model={name}"} & set(others):
        raise PTQ4VMError(f"For the weights {weights}, give that file as the model, not {name}.")
    return [*others, f"--network={name}"] if command in _TAKE_WEIGHTS else others
