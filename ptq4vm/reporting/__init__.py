"""Result tables, charts, the HTML report and run folders.

The report is one file and needs no internet connection. Names from files are escaped, never markup.
Color scales are fixed, so that pictures of different runs are comparable.
"""

from ptq4vm.reporting.comparison import compare_runs, list_runs
from ptq4vm.reporting.pictures import LayerBar, draw_sensitivity
from ptq4vm.reporting.results import Cost, Fidelity, ResultRow, write_metrics, write_speeds
from ptq4vm.reporting.run_folder import read_run
from ptq4vm.reporting.tables import render_table, speed_cells
from ptq4vm.utils.progress import WorkBar, measured

__all__ = [
    "Cost",
    "Fidelity",
    "LayerBar",
    "ResultRow",
    "WorkBar",
    "compare_runs",
    "draw_sensitivity",
    "list_runs",
    "measured",
    "read_run",
    "render_table",
    "speed_cells",
    "write_metrics",
    "write_speeds",
]
