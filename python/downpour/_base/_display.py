"""Small tables for a terminal and for a web page."""

import importlib.util
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape


def require(package: str, user: str) -> None:
    """Raises an error that names the fix if an optional package is missing."""
    if importlib.util.find_spec(package) is None:
        raise ModuleNotFoundError(
            f"{user} needs {package}; run `pip install {package}`", name=package
        )


def number(value: float | None) -> str:
    """Formats a count or a metric. An undefined one is blank."""
    if value is None:
        return ""
    if isinstance(value, int):
        return f"{value:,}"
    return f"{value:.4f}" if value == 0 or 0.001 <= abs(value) < 1e6 else f"{value:.2e}"


def interval(ends: Sequence[float] | None) -> str:
    return "" if ends is None else f"[{', '.join(map(number, ends))}]"


def one_line(value: object, length_max: int | None) -> str:
    """Escapes control characters. A long text keeps both ends, because paths differ at the end."""
    if value is None:
        return "(missing)"
    text = "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in str(value))
    if length_max is None or len(text) <= length_max:
        return text
    end = (length_max - 3) // 2
    return f"{text[:end]}...{text[-end:]}"


@dataclass(frozen=True)
class Grid:
    """Rows of texts below a header. The first `names` columns are aligned to the left."""

    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    names: int = 1

    def text(self) -> str:
        rows = [self.header, *self.rows]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = []
        for row in rows:
            cells = [
                cell.ljust(widths[index]) if index < self.names else cell.rjust(widths[index])
                for index, cell in enumerate(row)
            ]
            lines.append("  ".join(cells).rstrip())
        return "\n".join(lines)

    def html(self) -> str:
        head = self._html_row("th", self.header)
        body = "".join(self._html_row("td", row) for row in self.rows)
        return f"<table><thead>{head}</thead><tbody>{body}</tbody></table>"

    def _html_row(self, tag: str, row: Sequence[str]) -> str:
        cells = []
        for index, cell in enumerate(row):
            side = "left" if index < self.names else "right"
            cells.append(f'<{tag} style="text-align: {side}">{escape(cell)}</{tag}>')
        return f"<tr>{''.join(cells)}</tr>"


#: A paragraph or a table.
Block = str | Grid


def as_text(blocks: Sequence[Block]) -> str:
    return "\n".join(block if isinstance(block, str) else block.text() for block in blocks)


def as_html(blocks: Sequence[Block]) -> str:
    return "".join(
        f"<p>{escape(block)}</p>" if isinstance(block, str) else block.html()
        for block in blocks
        if block
    )
