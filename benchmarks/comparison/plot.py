"""Draws the training comparison as SVG.

The picture has a background of its own, because a page's theme need not be the browser's.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape

from benchmarks.comparison.figures import HEADLINES, Headline, Outcome

WIDTH = 860
MARGIN = 20
NAMES_WIDTH = 218
PANEL_WIDTH = 208
BAR_WIDTH = 140
TOP = 46
ROW_HEIGHT = 50
STYLE = """
text { font: 15px system-ui, sans-serif; fill: #1f2328 }
.strong { font-weight: 600 }
.weak { font-size: 13px; fill: #59636e }
.card { fill: #ffffff; stroke: #d1d9e0 }
.ours { fill: #0969da }
.theirs { fill: #bc4c00 }
.calm { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc }
  .weak { fill: #9ea7b3 }
  .card { fill: #151b23; stroke: #3d444d }
  .ours { fill: #4493f8 }
  .theirs { fill: #f0883e }
  .calm { fill: #6e7681 }
}
"""


def plot(outcomes: Sequence[Outcome]) -> str:
    bottom = TOP + ROW_HEIGHT * len(outcomes)
    height = bottom + 34
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}">',
        "<title>Training under a Job and under plain loops, with kills and without</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="card" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6"/>',
    ]
    for index, outcome in enumerate(outcomes):
        kind, _, variant = outcome.name.replace("`", "").partition(", ")
        y = TOP + index * ROW_HEIGHT
        parts.append(_text(MARGIN, y + 15, kind, "strong"))
        parts.append(_text(MARGIN, y + 33, variant, "weak"))
    for index, figure in enumerate(HEADLINES):
        parts += _panel(MARGIN + NAMES_WIDTH + index * PANEL_WIDTH, figure, outcomes)
    parts += _legend(MARGIN + NAMES_WIDTH, bottom + 6)
    return "\n".join([*parts, "</svg>\n"])


def _panel(x: int, figure: Headline, outcomes: Sequence[Outcome]) -> Iterator[str]:
    values = [figure.value(runs) or 0 for one in outcomes for runs in (one.killed, one.calm)]
    scale = BAR_WIDTH / (max(values) or 1)
    yield _text(x, TOP - 16, figure.title, "strong")
    for index, one in enumerate(outcomes):
        y = TOP + index * ROW_HEIGHT
        killed, calm = (max(1, value * scale) for value in values[2 * index : 2 * index + 2])
        yield _bar(x, y, killed, 20, "ours" if "Job" in one.name else "theirs")
        yield _text(x + killed + 6, y + 15, figure.of(one.killed), "strong")
        yield _bar(x, y + 25, calm, 7, "calm")
        yield _text(x + calm + 6, y + 33, figure.of(one.calm), "weak")


def _legend(x: int, y: int) -> Iterator[str]:
    yield _bar(x, y, 12, 14, "ours")
    yield _bar(x + 12, y, 12, 14, "theirs")
    yield _text(x + 32, y + 12, "with kills", "weak")
    yield _bar(x + 120, y + 4, 24, 7, "calm")
    yield _text(x + 152, y + 12, "without kills", "weak")


def _bar(x: int, y: int, width: float, height: int, style: str) -> str:
    return f'<rect class="{style}" x="{x}" y="{y}" width="{width:.1f}" height="{height}"/>'


def _text(x: float, y: int, text: str, style: str) -> str:
    return f'<text class="{style}" x="{x:.1f}" y="{y}">{escape(text)}</text>'
