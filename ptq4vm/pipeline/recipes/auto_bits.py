"""`--bits [auto]`: choose the bits of each layer by its sensitivity."""

from pathlib import Path

from ptq4vm.calibration import make_teacher
from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.bit_allocation import CANDIDATE_BITS, choose_bits
from ptq4vm.pipeline.lightning_cli.phase_cli import PhaseCLI
from ptq4vm.pipeline.sensitivity import BASE_BITS, measure_sensitivity
from ptq4vm.utils import distributed
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.progress import WorkBar, print_notes


def choose_layer_bits(cli: PhaseCLI) -> tuple[dict[str, str], Path]:
    """Return the ``layer_bits`` for a loaded BIQ, and the cached file of the sensitivities.

    The model then needs as many bit operations as W4A4. Bits that the user has set are kept.
    """
    phase, data = cli.model, cli.datamodule
    if phase.qconfig.small_layers:
        raise PTQ4VMError(
            "--bits [auto] sets the bits of every layer. Set --model.qconfig.small_layers to 0."
        )
    print_notes(["bits        measuring how sensitive each layer is"])
    teacher = phase.teacher.to(cli.trainer.strategy.root_device)
    bits = (BASE_BITS, *CANDIDATE_BITS)
    with WorkBar(transient=True) as progress:
        data.attach(make_teacher(teacher), phase.flow, progress)
        key = short_hash({"clips": data.calibration_set.folder.name, **phase.qconfig.to_dict()})
        path = data.cache_dir / "sensitivity" / f"{key}.json"
        # All ranks measure: ranks that waited would exceed the process group's timeout.
        sensitivity = measure_sensitivity(
            teacher, data, bits, phase.qconfig, path=path, progress=progress
        )
    return choose_bits(distributed.gather(sensitivity)[0]) | phase.qconfig.layer_bits, path
