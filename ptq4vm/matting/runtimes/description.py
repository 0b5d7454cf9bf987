"""Metadata of an exported model: inputs, outputs, sizes and arithmetic."""

import math
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, Literal, NotRequired, TypedDict, cast

from annotated_types import Interval

from ptq4vm.errors import ModelError, PTQ4VMError, reason
from ptq4vm.matting.runtimes.checksums import checksum, require_checksum
from ptq4vm.matting.runtimes.protobuf import as_text, read_fields
from ptq4vm.migrations.formats import NUMBER, upgrade
from ptq4vm.settings.export import MAX_BATCH
from ptq4vm.settings.frames import Bits, MaskUse
from ptq4vm.utils.files import parse_json, validate
from ptq4vm.video.frames import MAX_SIDE

METADATA = "ptq4vm"
"""Metadata key of the JSON description of an exported model."""
CHECKSUM = "ptq4vm_checksum"
"""Metadata key of the checksum of an ONNX file's graph."""
FORMAT_VERSION = 4
"""Format of models that take a mask. Other models use format 3."""
REMEDY = "Export it again."

Mattes = tuple[Literal["fgr"], Literal["pha"]] | tuple[Literal["pha"]]


def state_names(count: int) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the names of ``count`` input and output states: (r1i, ...), (r1o, ...)."""
    numbers = range(1, count + 1)
    return tuple(f"r{i}i" for i in numbers), tuple(f"r{i}o" for i in numbers)


@dataclass(frozen=True)
class Layout:
    """Signature of an exported model, stored in its file.

    Args:
        states: number of recurrent states, the inputs ``r1i``, ... and the outputs ``r1o``, ...
        mattes: outputs before the states.
        ignored: inputs after the states that get the exported downsample ratio here.
        batch: batch size; each frame belongs to a separate stream with its own state.
        frame_bits: 32 for float frames and mattes (B, C, H, W); 8 for uint8 ones (B, H, W, C).
        short_start: accept a zero of shape (1, 1, 1, 1) as initial state.
    """

    # All checked by pydantic when a file is read.
    __pydantic_config__ = {"extra": "forbid"}  # noqa: RUF012
    states: Annotated[int, Interval(ge=0, le=1000)]
    mattes: Mattes = ("fgr", "pha")
    ignored: tuple[str, ...] = ()
    batch: Annotated[int, Interval(gt=0, le=MAX_BATCH)] = 1
    frame_bits: Bits = 32
    short_start: bool = False

    @property
    def inputs(self) -> tuple[str, ...]:
        """Names of the inputs."""
        return ("src", *state_names(self.states)[0], *self.ignored)

    @property
    def outputs(self) -> tuple[str, ...]:
        """Names of the outputs."""
        return (*self.mattes, *state_names(self.states)[1])


_Operations = Annotated[float, Interval(ge=0, lt=math.inf)]
_Count = Annotated[int, Interval(gt=0, le=100_000)]
_Side = Annotated[int, Interval(gt=0, le=MAX_SIDE)]


class Description(TypedDict):
    """Metadata of an exported model, as :func:`ptq4vm.deploy.export_onnx` writes it."""

    network: str
    layout: Layout
    arguments: dict[str, Any]
    downsample_ratio: Annotated[float, Interval(gt=0, le=1)]
    """If the model accepts any ratio, this is the ratio used for tracing."""
    target: str
    size: tuple[_Side, _Side] | None
    """[height, width], as a list in JSON; None for any size."""
    bits: str
    placement: str
    bit_operations: _Operations
    effective_flops: NotRequired[_Operations]
    state_scale: NotRequired[Annotated[float, Interval(gt=0, lt=math.inf)] | None]
    encodings: NotRequired[str]
    """Name of the file with the quantization parameters. Runtimes don't apply them."""
    layers: NotRequired[dict[str, int]]
    """Layer counts by arithmetic. For ONNX files, the runtime reports them instead."""
    exact_sums: NotRequired[bool]
    """True to avoid inexact integer kernels on every CPU. Otherwise the graph decides."""
    fastest_kernels: NotRequired[bool]
    """True to keep even inexact integer kernels, for measuring the files of other quantizers."""
    any_ratio: NotRequired[bool]
    """Whether the downsample ratio is set when the model is opened."""
    working_multiple: NotRequired[_Side]
    """Set only if the model downsamples the frame: see :func:`working_size`."""
    refines: NotRequired[bool]
    """Whether it also has the outputs ``fgr_small`` and ``pha_small``, for downsample ratio 1."""
    states: NotRequired[list[tuple[_Count, _Count]]]
    """Channels and stride of each state, relative to the frame, or to the downsampled one."""
    state_sizes: NotRequired[list[tuple[_Count, _Count, _Count]]]
    """Channels, height and width of each state, where they don't depend on the frame size."""
    mask: NotRequired[MaskUse]
    """Which frames need a mask of the people, as the fourth channel of ``src``."""
    source: NotRequired[str]
    """Digest of the file that this one was exported from."""
    model: NotRequired[str]
    """Checksum of the weights that it was exported from."""
    checksum: NotRequired[str]
    """Length and CRC-32 of the whole file. ONNX files up to 0.12 have only that of their graph."""
    safe_in_16_bits: NotRequired[bool]
    """Whether its sizes and positions hold in bfloat16 and float16."""


def counts_pixels_in_floats(description: Description) -> bool:
    """Return True for the files with open sizes of versions up to 0.13.

    In float16 they can give an empty matte, and in bfloat16 draw lines through the person.
    """
    is_dynamic = description["size"] is None or description["layout"].short_start
    return is_dynamic and not description.get("safe_in_16_bits")


def read_metadata(path: Path) -> tuple[str, int]:
    """Return an ONNX file's description (empty if missing) and its number of inputs.

    Only the file's outermost fields are read: importing ``onnx`` takes a second, and parsing the
    weights as long as loading them into a runtime.

    Raises:
        ModelError: the file isn't an ONNX model, or is damaged.
    """
    graph, metadata, inputs = _read_outer_fields(path)
    require_checksum(graph, metadata.get(CHECKSUM, ""), path)
    return metadata.get(METADATA, ""), inputs


def has_unchanged_graph(path: Path) -> bool:
    """Return whether an ONNX file has the graph and the metadata keys that ptq4vm gave it.

    This is for files of versions up to 0.12, which lack a checksum of the whole file.
    """
    try:
        graph, metadata, _ = _read_outer_fields(path)
    except ModelError:
        return False
    if read_fields(memoryview(path.read_bytes())).keys() & _NOTES:
        return False
    return metadata.keys() == {METADATA, CHECKSUM} and metadata[CHECKSUM] == checksum(graph)


def _read_outer_fields(path: Path) -> tuple[memoryview, dict[str, str], int]:
    """Return the serialized graph of an ONNX file, its metadata and its number of inputs."""
    try:
        fields = read_fields(memoryview(path.read_bytes()))
        entries = map(read_fields, fields[_METADATA_ENTRY])
        metadata = {as_text(entry[1]): as_text(entry[2]) for entry in entries}
        if not fields[GRAPH]:
            raise ValueError("it has no graph")
        graph = fields[GRAPH][0]
        return graph, metadata, len(read_fields(graph)[_INPUT])
    except OSError as error:
        raise ModelError(f"Can't read {path}: {reason(error)}. Correct the path.", path) from error
    except ValueError as error:
        raise ModelError(
            f"Expected an ONNX file, got {path} ({error}). Make one with `ptq4vm export`.", path
        ) from error


GRAPH, _METADATA_ENTRY, _INPUT = 7, 14, 11
"""Numbers of fields in onnx.proto: ModelProto.graph, .metadata_props, and GraphProto.input."""
_NOTES = {4, 5, 6}
"""ModelProto.domain, .model_version and .doc_string, which ptq4vm doesn't write."""


def has_description(path: Path) -> bool:
    """Return whether a path is an ONNX file with a description, which may be invalid.

    ONNX files of float weights have none.
    """
    try:
        return path.suffix.lower() == ".onnx" and bool(read_metadata(path)[0])
    except ModelError:
        return False


def read_description(path: Path) -> Description:
    """Read the description of an exported ONNX model.

    Raises:
        ModelError: the description is missing or invalid.
    """
    text, inputs = read_metadata(path)
    return parse_description(text, path, inputs)


def parse_description(text: str, path: Path, inputs: int = 1) -> Description:
    """Parse and validate the description of the file ``path``.

    ``inputs`` is the number of the model's inputs, which files of format 1 don't describe.
    """
    try:
        content = parse_json(text)
        if not isinstance(content, dict) or NUMBER not in content:
            raise ValueError("no format")
    except ValueError as error:
        raise ModelError(
            f"Expected a file that ptq4vm wrote, got {path}. Make one with `ptq4vm export`.", path
        ) from error
    try:
        content = upgrade("graph", content, path, inputs=inputs)
        validate(content, Description, "the description of an exported model", path, REMEDY)
    except PTQ4VMError as error:
        raise ModelError(str(error), path) from error
    # JSON has lists for tuples.
    layout: dict[str, Any] = {
        key: tuple(value) if isinstance(value, list) else value
        for key, value in content["layout"].items()
    }
    size = content["size"]
    content |= {"layout": Layout(**layout), "size": size and tuple(size)}
    return cast(Description, content)


def state_shapes(
    description: Description, size: tuple[int, int], ratio: float
) -> list[tuple[int, ...]] | None:
    """Return the state shapes for a frame size; None if the description lacks them."""
    if "state_sizes" in description:
        return [(description["layout"].batch, *shape) for shape in description["state_sizes"]]
    if "states" not in description:
        return None
    height, width = size
    if "working_multiple" in description:
        height, width = working_size(size, ratio, description["working_multiple"])
    batch = description["layout"].batch
    return [
        (batch, channels, math.ceil(height / stride), math.ceil(width / stride))
        for channels, stride in description["states"]
    ]


def working_size(size: tuple[int, int], ratio: float, multiple: int = 1) -> tuple[int, int]:
    """Return the size to which a model reduces frames at a downsample ratio.

    Sides are rounded up to the next ``multiple``; 1 stands for rounding down.
    """
    height, width = size
    if multiple == 1:
        return int(height * ratio), int(width * ratio)
    # As a fraction: 0.1 * 30 is above 3.
    exact_ratio = Fraction(ratio).limit_denominator(10_000)
    return (
        math.ceil(height * exact_ratio / multiple) * multiple,
        math.ceil(width * exact_ratio / multiple) * multiple,
    )
