"""A recipe's clips, suited to a network."""

from dataclasses import replace
from typing import Any

from ptq4vm.pipeline.recipe import open_recipe
from ptq4vm.pipeline.run_settings import decide_run


def suited_data(data: Any, network: Any, settings: Any, stated: Any) -> Any:
    """Return the clips of a shipped recipe for a network."""
    return decide_run(replace(open_recipe("w8a8"), data=data, settings=settings), network).data
