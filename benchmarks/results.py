"""Benchmark results, organized into sections that contain a table, curves or both."""

import dataclasses
import math
import textwrap
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

__all__ = ["Bars", "Cell", "Curve", "Point", "Section", "percentile", "table", "text_of"]

type Cell = str | int | float | None
"""A table cell. None means that there is no measurement."""

WIDTH: Final = 120
"""The column at which the text around tables is wrapped."""

_INDENT: Final = "  "


class Point(NamedTuple):
    """A single data point on a curve."""

    x: float
    value: float
    expected: float | None = None
    """The expected value, extrapolated from the curve's first few points. None for those points themselves."""


@dataclasses.dataclass(frozen=True, slots=True)
class Curve:
    """A series that shows how a measurement scales, such as "puts by value size"."""

    title: str
    x: str
    """The x-axis label, including its unit, such as "bytes"."""
    unit: str
    """The unit of the measured values, such as "puts/s"."""
    expected: str
    """A description of the expected growth, such as "constant" or "linear in the number of bytes"."""
    points: Sequence[Point]

    def __str__(self) -> str:
        rows = [(x, value, expected, None if not expected else value / expected) for x, value, expected in self.points]
        heading = f"{self.title} (expected: {self.expected})"
        return f"{heading}\n{table((self.x, self.unit, 'expected', 'ratio'), rows)}"


@dataclasses.dataclass(frozen=True, slots=True)
class Bars:
    """The data for a bar chart. The same values also appear in the section's table."""

    title: str
    unit: str
    values: Sequence[tuple[str, float]]
    """The label and value of each bar."""


@dataclasses.dataclass(frozen=True, slots=True)
class Section:
    """The result of one benchmark."""

    title: str
    method: str
    """A few sentences that describe what was measured and how."""
    columns: Sequence[str] = ()
    """The column headings, including units, such as "p50 ms"."""
    rows: Sequence[Sequence[Cell]] = ()
    curves: Sequence[Curve] = ()
    bars: Sequence[Bars] = ()
    notes: Sequence[str] = ()
    """One-line caveats about this run, for example that a system was not installed."""

    def __str__(self) -> str:
        parts = [f"{self.title}\n{'=' * len(self.title)}\n{_wrap(self.method)}".rstrip()]
        if self.rows:
            parts.append(table(self.columns, self.rows))
        parts += [str(curve) for curve in self.curves]
        if self.notes:
            parts.append("\n".join(map(_wrap, self.notes)))
        return "\n\n".join(parts)

    def json(self) -> dict[str, Any]:
        """Return the section as JSON-serializable data. Each row is an object keyed by column name."""
        return {
            "title": self.title,
            "method": self.method,
            "rows": [dict(zip(self.columns, row, strict=True)) for row in self.rows],
            "curves": [
                {**dataclasses.asdict(curve), "points": [point._asdict() for point in curve.points]}
                for curve in self.curves
            ],
            "notes": list(self.notes),
        }


def percentile(values: Sequence[float], fraction: float) -> float:
    """Return the smallest value that at least this fraction of the values do not exceed."""
    return sorted(values)[math.ceil(len(values) * fraction) - 1]


def _wrap(text: str) -> str:
    return "\n".join(
        textwrap.fill(line, WIDTH, break_long_words=False, break_on_hyphens=False) for line in text.splitlines()
    )


def table(columns: Sequence[str], rows: Sequence[Sequence[Cell]]) -> str:
    """Format a plain-text table, with numeric columns right-aligned."""
    cells = [tuple(columns), *(tuple(text_of(cell) for cell in row) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    left = [any(isinstance(row[number], str) for row in rows) for number in range(len(columns))]
    return "\n".join(
        _INDENT.join(
            text.ljust(width) if is_text else text.rjust(width)
            for text, width, is_text in zip(row, widths, left, strict=True)
        ).rstrip()
        for row in cells
    )


def text_of(cell: Cell) -> str:
    """Format a cell. Numbers get three significant digits, but the integer part is always shown in full."""
    if cell is None:
        return "-"
    if isinstance(cell, str):
        return cell
    if isinstance(cell, int) or abs(cell) >= 100 or cell == 0:
        return f"{cell:,.0f}"
    digits = next((n for n, limit in ((1, 10.0), (2, 1.0), (3, 0.1)) if abs(cell) >= limit), 4)
    return f"{cell:.{digits}f}"
