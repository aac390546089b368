"""Draw bar charts and curves as an SVG image for the docs, legible in light and dark mode with any system font."""

import math
import textwrap
from collections.abc import Callable, Iterator, Sequence
from html import escape
from typing import Final

from benchmarks.results import Bars, Curve, text_of

__all__ = ["draw"]

WIDTH: Final = 800
MARGIN: Final = 16
LINE: Final = 18
"""The height of a line of text, which is also the spacing between bars."""
CHARACTER: Final = 6.4
"""The average width of a character at a font size of 12 pixels."""

CURVES_PER_ROW: Final = 3
PLOT_HEIGHT: Final = 90
LOG_FROM: Final = 30
"""A plot uses a logarithmic axis if its values differ by more than this factor."""

# The image paints its own background, because the surrounding page may use a different color scheme from the OS.
STYLE: Final = """
text { font: 12px system-ui, "Segoe UI", Roboto, "Noto Sans", Helvetica, Arial, sans-serif; fill: #1f2328 }
.page { fill: #ffffff }
.title { font-weight: 600 }
.note { fill: #59636e }
.value { paint-order: stroke; stroke: #ffffff; stroke-width: 4 }
.end { text-anchor: end }
.middle { text-anchor: middle }
.own { fill: #0969da }
.other { fill: #afb8c1 }
.limit { fill: #d8dee4 }
.line { fill: none; stroke: #0969da; stroke-width: 2 }
.expected { fill: none; stroke: #818b98; stroke-width: 1.5; stroke-dasharray: 4 3 }
.axis { stroke: #d1d9e0 }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 }
  .page { fill: #0d1117 }
  .note { fill: #9198a1 }
  .value { stroke: #0d1117 }
  .own { fill: #4493f8 }
  .other { fill: #656c76 }
  .limit { fill: #3d444d }
  .line { stroke: #4493f8 }
  .expected { stroke: #9198a1 }
  .axis { stroke: #3d444d }
}
"""


def draw(title: str, bars: Sequence[Bars], curves: Sequence[Curve]) -> str:
    """Return an SVG image with the bar charts side by side and the curves below them."""
    parts = [_text(MARGIN, MARGIN + LINE / 2, title, "title")]
    y = MARGIN + 2 * LINE
    if bars:
        parts += _draw_bars(bars, y)
        y += (len(bars[0].values) + 3) * LINE
    width = (WIDTH - MARGIN) / CURVES_PER_ROW
    for start in range(0, len(curves), CURVES_PER_ROW):
        row = curves[start : start + CURVES_PER_ROW]
        headings = [_heading(curve, width - MARGIN) for curve in row]
        lines = max(map(len, headings))
        for column, (curve, heading) in enumerate(zip(row, headings, strict=True)):
            x = MARGIN + column * width
            parts += [_text(x, y + number * LINE, *line) for number, line in enumerate(heading)]
            parts += _draw_curve(curve, x, y + (lines + 0.5) * LINE, width - MARGIN)
        y += (lines + 3) * LINE + PLOT_HEIGHT
    height = round(y)
    size = f'viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"'
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" aria-label="{escape(title)}">',
            f"<style>{STYLE}</style>",
            f'<rect class="page" width="{WIDTH}" height="{height}" rx="6"/>',
            *parts,
            "</svg>\n",
        ]
    )


def _draw_bars(panels: Sequence[Bars], top: float) -> Iterator[str]:
    """Draw bar charts side by side. The charts share their row labels, but each has its own scale."""
    names = [name for name, _ in panels[0].values]
    left = MARGIN + (max(map(len, names)) + 1) * CHARACTER
    width = (WIDTH - left) / len(panels)
    for row, name in enumerate(names):
        yield _text(MARGIN, top + (row + 2) * LINE, name, "")
    for column, panel in enumerate(panels):
        x = left + column * width
        yield _text(x, top + LINE / 2, f"{panel.title}, {panel.unit}", "title")
        longest = max(value for _, value in panel.values) or 1.0
        room = width - MARGIN - 7 * CHARACTER
        for row, (name, value) in enumerate(panel.values):
            y = top + (row + 2) * LINE
            kind = "own" if name.startswith("replikv") else "limit" if name == "pipeline" else "other"
            length = max(1.0, room * value / longest)
            yield f'<rect class="{kind}" x="{x:.1f}" y="{y - 11:.1f}" width="{length:.1f}" height="14" rx="2"/>'
            yield _text(x + length + 4, y, text_of(round(value)), "")


def _heading(curve: Curve, width: float) -> list[tuple[str, str]]:
    """Return the heading lines for a curve, each with its CSS class."""
    characters = int(width / CHARACTER)
    note = f"{curve.unit}; expected (dashed): {curve.expected}"
    return [
        *((line, "title") for line in textwrap.wrap(curve.title, characters)),
        *((line, "note") for line in textwrap.wrap(note, characters)),
    ]


def _draw_curve(curve: Curve, x: float, top: float, width: float) -> Iterator[str]:
    """Draw a curve. The points are spaced evenly, because x values often start at 0 and then grow geometrically."""
    values = [point.value for point in curve.points]
    expected = [point.value if point.expected is None else point.expected for point in curve.points]
    height = _scale([*values, *expected])
    step = width / max(1, len(values) - 1)
    bottom = top + PLOT_HEIGHT
    yield f'<path class="axis" d="M{x:.1f} {bottom:.1f}h{width:.1f}"/>'
    for kind, line in (("expected", expected), ("line", values)):
        places = [f"{x + number * step:.1f},{bottom - height(value):.1f}" for number, value in enumerate(line)]
        yield f'<polyline class="{kind}" points="{" ".join(places)}"/>'
    for place, point, kind in ((x, curve.points[0], ""), (x + width, curve.points[-1], " end")):
        yield _text(place, bottom - height(point.value) - 6, text_of(point.value), "value" + kind)
        yield _text(place, bottom + LINE, text_of(point.x), "note" + kind)
    yield _text(x + width / 2, bottom + LINE, curve.x, "note middle")


def _scale(values: Sequence[float]) -> Callable[[float], float]:
    """Return a function that maps a value to its height in the plot."""
    low, high = min(values), max(values) or 1.0
    if low > 0 and high / low > LOG_FROM:
        return lambda value: PLOT_HEIGHT * (0.05 + 0.95 * math.log(value / low) / math.log(high / low))
    return lambda value: PLOT_HEIGHT * value / high


def _text(x: float, y: float, text: str, kind: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{kind}">{escape(text)}</text>'
