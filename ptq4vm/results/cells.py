"""Escapes that keep the user's text from becoming a formula or markup in a table."""

import re

_FORMULA = re.compile(r"'*(\s*[=+\-@]|[\t\r\n])")
"""Start of a cell that a spreadsheet evaluates. Apostrophes count, so escapes can be undone."""
_LATEX = {
    **{symbol: rf"\{symbol}" for symbol in "&%$#_{}"},
    # At the start of a row, these would belong to the \\ before them.
    **{symbol: f"{{{symbol}}}" for symbol in "[*"},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "`": r"\textasciigrave{}",
    "--": "-{}-{}",
    "×10³": r"$\times 10^3$",
    "×10²": r"$\times 10^2$",
    "×noise": r"$\times$ noise",
    "×": r"$\times$",
    "±": r"$\pm$",
    "–": "--",
}


def escape_csv(text: str) -> str:
    """Put an apostrophe before text that a spreadsheet would evaluate."""
    return f"'{text}" if _FORMULA.match(text) else text


def unescape_csv(cell: str) -> str:
    """Undo :func:`escape_csv`."""
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell


def escape_latex(text: str) -> str:
    """Return text for a cell of a LaTeX table."""
    pattern = "|".join(map(re.escape, _LATEX))
    return re.sub(pattern, lambda match: _LATEX[match[0]], one_line(text))


def one_line(text: str) -> str:
    """Replace line breaks and other control characters by spaces."""
    return re.sub(r"[\x00-\x1f\x7f\x85\u2028\u2029]", " ", text)
