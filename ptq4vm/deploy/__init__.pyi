from .backends import as_network, choose_downsample_ratio
from .benchmark import Speed, measure_speed
from .checked_export import Exported, ExportOptions, export
from .executorch_export import export_program
from .exported import ExportedNetwork
from .onnx.export import export_onnx, require_exportable
from .parity import Parity, measure_parity
from .targets import require_executable
from .web import write_web_page

__all__ = [
    "ExportOptions",
    "Exported",
    "ExportedNetwork",
    "Parity",
    "Speed",
    "as_network",
    "choose_downsample_ratio",
    "export",
    "export_onnx",
    "export_program",
    "measure_parity",
    "measure_speed",
    "require_executable",
    "require_exportable",
    "write_web_page",
]
