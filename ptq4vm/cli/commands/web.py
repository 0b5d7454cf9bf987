"""`ptq4vm web`. It imports PyTorch only when it runs, so that help appears at once."""

from functools import partial
from pathlib import Path

from ptq4vm.model_files import find_checkpoint
from ptq4vm.parsing.options import command, console, parse_size
from ptq4vm.results.verdict_tables import verdict_lines
from ptq4vm.utils.progress import WorkBar
from ptq4vm.utils.terminal import format_command

_WEB_RATIO = 0.5


@command
def run_web(
    model: Path,
    *,
    out: Path,
    size: str = "360x640",
    downsample_ratio: float | None = None,
    weights: str | None = None,
    clip: Path | None = None,
    tolerance: float = 5e-4,
) -> None:
    """Write a web page that mattes the camera or a video in the browser.

    The page has the quantized model and the float model. Their difference is measured in ONNX
    Runtime, on the clip of the check.

    Args:
        model: run folder, quantized checkpoint or slim model
        out: folder of the page
        size: height x width of 16:9 frames; other aspect ratios get the same number of pixels
        downsample_ratio: fraction of the frame size at which the body of the model works, in
            (0, 1]; by default 0.5, unless the network has a fixed ratio
        weights: weights of the float model: official, or a file; by default the weights that the
            model was made from
        clip: video or folder of images for the check; a built-in clip by default
        tolerance: mean difference of alpha between a model and its file that is always accepted
    """
    frame = parse_size(size)

    from ptq4vm.deploy import choose_downsample_ratio, write_web_page
    from ptq4vm.graph import load_quantized, network_facts
    from ptq4vm.graph.float_model import find_weights
    from ptq4vm.graph.slim_checkpoint import is_slim_checkpoint, load_slim
    from ptq4vm.models import float_network
    from ptq4vm.models.download import are_official
    from ptq4vm.pipeline.judge import judge_page

    path = find_checkpoint(model)
    quantized = load_slim(path) if is_slim_checkpoint(path) else load_quantized(path)[0]
    weights = find_weights(quantized.name, quantized.float_model, weights)
    bits = "slim" if quantized.qconfig is None else network_facts(quantized, *frame).bits
    networks = {bits: quantized, "float": float_network(quantized.name, weights=weights)}
    if downsample_ratio is None:
        downsample_ratio = quantized.fixed_ratio or _WEB_RATIO
    for network in networks.values():
        network.downsample_ratio = choose_downsample_ratio(network, downsample_ratio, *frame)
    say = partial(console.print, soft_wrap=True)
    with WorkBar(console=console) as bar:
        is_official = are_official(weights)
        graphs = write_web_page(networks, *frame, out, clip, tolerance, bar, say, is_official)
        verdict = judge_page(
            graphs[bits].path, graphs["float"].path, networks["float"], frame, clip
        )
    for title, graph in graphs.items():
        console.print(f"{title:12}{graph.size_mb:.2f} MB, mean |Δα| {graph.parity.mean:.1e}")
    say("\n".join(verdict_lines([verdict])))
    say(f"scored      {verdict.coverage}")
    say(f"page        {out}")
    serve = format_command("python", "-m", "http.server", "--directory", out)
    say(f"try it      {serve}, then open http://localhost:8000")
