"""Run notebooks in a kernel, and store their outputs without the progress bars.

python notebooks/refresh.py notebooks/01_quantize_rvm.ipynb
"""

import re
import sys
import tempfile

import nbformat
from nbclient import NotebookClient

WIDGET = "application/vnd.jupyter.widget-view+json"
COLOR = re.compile(r"\x1b\[[\d;]*m")
PROGRESS = re.compile(r"\r[^\r\n]*\[\d+:\d\d[^\r\n]*\n?|\r +\r|\r|^Seed set to \d+\n", re.MULTILINE)
"""A redraw of a tqdm bar, the blanks that erase one, and Lightning's note on the seed."""


def run(notebook, folder):
    """Run all cells with this working directory."""
    client = NotebookClient(notebook, record_timing=False)
    client.execute(cwd=str(folder))


def tidy(outputs):
    """Drop progress, logs and embedded videos, and turn Rich's HTML into plain text."""
    kept = []
    for output in outputs:
        data = output.get("data", {})
        html = data.get("text/html", "")
        if html.startswith("<pre"):
            output = nbformat.v4.new_output("stream", text=COLOR.sub("", data["text/plain"]))
        if WIDGET in data or html.startswith("<video") or output.get("name") == "stderr":
            continue
        if kept and output.get("name") == kept[-1].get("name") == "stdout":
            kept[-1].text += output.text
        else:
            kept.append(output)
    for output in kept:
        if "text" in output:
            output.text = PROGRESS.sub("", output.text)
    return [output for output in kept if output.get("text") != ""]


def refresh(path):
    notebook = nbformat.read(path, as_version=4)
    with tempfile.TemporaryDirectory() as folder:
        run(notebook, folder)
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = tidy(cell.outputs)
    notebook.metadata.pop("widgets", None)
    nbformat.write(notebook, path)


if __name__ == "__main__":
    for path in sys.argv[1:]:
        refresh(path)
