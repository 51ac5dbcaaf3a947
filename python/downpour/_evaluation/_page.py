"""A web page in one file, without scripts or links. Matplotlib draws its charts."""

import io
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING

from downpour._base import _check, _display
from downpour._base._display import Block

if TYPE_CHECKING:
    from matplotlib.axes import Axes

#: The color of baselines and other lines for reference.
GRAY = "#6b7280"

_WIDTH_INCHES = 5.0
_CHART_STYLE = {
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.formatter.useoffset": False,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "font.sans-serif": ["DejaVu Sans", "Verdana", "Arial"],
    "font.size": 9,
    "grid.color": "#e5e7eb",
    "legend.frameon": False,
    "lines.markersize": 4,
    # Text stays searchable, and a `$` in a column's value is not a formula.
    "svg.fonttype": "none",
    "text.parse_math": False,
}
_HEAD = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>
body { margin: 2rem auto; padding: 0 1rem; max-width: 64rem; background: white; color: #111827;
  font: 15px/1.5 system-ui, sans-serif; }
h1, p, li, figcaption { overflow-wrap: anywhere; }
h2 { margin: 2rem 0 0.5rem; border-bottom: 1px solid #d1d5db; }
.charts { display: grid; gap: 1rem 2rem;
  grid-template-columns: repeat(auto-fill, minmax(min(26rem, 100%), 1fr)); }
figure { margin: 0; }
figcaption { font-weight: 600; }
svg { width: 100%; height: auto; }
table { display: block; overflow: auto; max-height: 32rem; margin: 1rem 0;
  border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: 0.2rem 0.6rem; border-bottom: 1px solid #e5e7eb; white-space: nowrap; }
.warnings { padding: 0; list-style: none; }
.warnings li { margin: 0.5rem 0; padding: 0.5rem 1rem; border-left: 4px solid #d97706;
  background: #fffbeb; }
</style>
"""


#: What precedes raw values in a warning: the place of a record, a list of examples, or the text of
#: an exception, which may be anything.
_QUOTATION = re.compile(
    r"""\b(?:row|record|line|offset) \d+(?:, column "(?:[^"\\]|\\.)*")?(?=: )"""
    r"|(?=, such as [\"'\[])|(?<=does not match)(?= \")|\b\w+(?:Error|Exception)(?=\()"
)


def without_values(message: str) -> str:
    """Cuts a warning off where it may quote the data, because the page is passed on."""
    found = _QUOTATION.search(message)
    return message if found is None else f"{message[: found.end()]} (the log has the rest)"


class Page:
    """Collects sections, each with its text, tables and charts."""

    def __init__(self, title: str) -> None:
        _display.require("matplotlib", "to_html")
        self._parts = [_HEAD, f"<title>{escape(title)}</title><h1>{escape(title)}</h1>"]
        self._charts: list[str] = []

    def heading(self, text: str) -> None:
        self._append(f"<h2>{escape(text)}</h2>")

    def add(self, *blocks: Block) -> None:
        self._append(_display.as_html(blocks))

    def warnings(self, messages: Sequence[str]) -> None:
        self.heading("Warnings")
        items = "".join(f"<li>{escape(without_values(message))}</li>" for message in messages)
        self._append(f'<ul class="warnings">{items}</ul>' if items else "<p>There are none.</p>")

    @contextmanager
    def chart(self, title: str, height_inches: float = 2.8) -> Iterator["Axes"]:
        """Yields the axes of a new chart. Consecutive charts stand side by side."""
        from matplotlib import style
        from matplotlib.figure import Figure

        # Unlike `pyplot`, a figure of its own needs no display and shows nothing in a notebook.
        with style.context(["default", _CHART_STYLE]), warnings.catch_warnings():
            # The browser draws the text, and has fonts for more scripts than Matplotlib has.
            warnings.filterwarnings("ignore", "Glyph .* missing|Matplotlib currently does not")
            figure = Figure(figsize=(_WIDTH_INCHES, height_inches), layout="constrained")
            yield figure.add_subplot()
            drawn = io.StringIO()
            omitted = dict.fromkeys(["Creator", "Date", "Format", "Type"])
            figure.savefig(drawn, format="svg", metadata=omitted)
        svg = "<svg" + drawn.getvalue().partition("<svg")[2]
        self._charts.append(f"<figure><figcaption>{escape(title)}</figcaption>{svg}</figure>")

    def write(self, path: _check.Path) -> None:
        self._append("</html>\n")
        Path(_check.path("path", path)).write_text("\n".join(self._parts), encoding="utf-8")

    def _append(self, html: str) -> None:
        if self._charts:
            self._parts.append(f'<div class="charts">{"".join(self._charts)}</div>')
            self._charts.clear()
        self._parts.append(html)
