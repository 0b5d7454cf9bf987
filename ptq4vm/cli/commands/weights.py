"""`ptq4vm weights`. It imports PyTorch only when it runs, so that help appears at once."""

from ptq4vm.parsing.options import command, console


@command
def run_weights(network: str) -> None:
    """Download and verify the official weights of a matting network or of torchvision's RAFT.

    Args:
        network: name of a network, e.g. rvm_mobilenetv3, or of a RAFT variant, e.g. raft_small
    """
    from ptq4vm.models import fetch_weights

    path = fetch_weights(network, report=console.print)
    console.print(str(path), soft_wrap=True)
