"""Renders an attempt's timeline as a self-contained, script-free HTML page that fits a phone."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any

from quiesce.monitoring.timeline import ENGINE, TimelineSpan, depth, headline, milliseconds

COLUMN, LINE, HEAD, MARGIN = 124, 26, 34, 62  # in px

STYLE = """
:root { color-scheme: light dark; font: 15px/1.4 system-ui, sans-serif }
body { margin: 1rem auto; max-width: 60rem; padding: 0 .8rem }
h1 { font-size: 1.15rem } h2 { font-size: 1rem; margin: 1.6rem 0 .4rem }
.row { display: grid; grid-template-columns: 11rem 1fr 4.5rem; gap: .5rem; align-items: center }
.row + .row { margin-top: .15rem }
.name { overflow: hidden; text-overflow: ellipsis; white-space: pre }
.ms { text-align: right; font-variant-numeric: tabular-nums }
.track { background: #8882; border-radius: 3px; height: 1rem; position: relative }
.bar { border-radius: 3px; height: 100%; min-width: 2px; position: absolute }
.engine { background: #3b78c3 } .call { background: #3f9b6c } .bad { background: #c2413a }
.problem { color: #c2413a; margin: .1rem 0 .4rem }
.picture { overflow-x: auto } svg { font-size: 12px } svg text { fill: currentColor }
.who { font-weight: 600; text-anchor: middle } .said { text-anchor: end }
.life { stroke: #8886; stroke-dasharray: 3 3 } .step { fill: #3b78c333 }
.sent line { stroke: #3f9b6c } .sent path { fill: #3f9b6c }
.wrong line { stroke: #c2413a } .wrong path { fill: #c2413a }
@media (max-width: 30rem) { .row { grid-template-columns: 7rem 1fr 3.8rem; font-size: .85rem } }
"""


# -- the sequence diagram --------------------------------------------------------------------------


def picture(spans: Sequence[TimelineSpan]) -> str:
    """Return an SVG with a column for each caller or callee, and a row for each span.

    Rows are in order of start time, and show what was called and how long it took. An engine step
    is a band across all columns.
    """
    taking_part = (name for span in sorted(spans, key=depth) for name in (span.caller, span.who))
    columns = list(dict.fromkeys((ENGINE, *taking_part)))
    places = {who: MARGIN + COLUMN * number for number, who in enumerate(columns)}
    width, height = COLUMN * len(columns), HEAD + LINE * len(spans) + LINE // 2
    parts = [*_lifelines(places, height), *_rows(spans, places, width)]
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    return f'<svg {size} role="img" aria-label="Who calls what">{"".join(parts)}</svg>'


def _lifelines(places: dict[str, int], height: int) -> Iterator[str]:
    """Yield the SVG heading and vertical line of each column. `places` maps names to x."""
    for who, x in places.items():
        yield f'<text x="{x}" y="18" class="who">{escape(who)}</text>'
        yield f'<line x1="{x}" x2="{x}" y1="{HEAD - 8}" y2="{height}" class="life"/>'


def _rows(spans: Sequence[TimelineSpan], places: dict[str, int], width: int) -> Iterator[str]:
    """Yield the SVG for each span: a band for an engine step, or an arrow for a call.

    `places` maps each column's name to its x position.
    """
    for number, span in enumerate(spans):
        y = HEAD + LINE * number
        label = f"{span.what} {milliseconds(span.took_s)}"
        if span.is_step:
            yield f'<rect x="0" y="{y}" width="{width}" height="{LINE - 4}" class="step"/>'
            yield f'<text x="6" y="{y + 16}">{escape(label)}</text>'
        else:
            yield _arrow(places[span.caller], places[span.who], y + LINE - 8, label, span.problem)


def _arrow(start: int, end: int, y: int, label: str, problem: str) -> str:
    """Return a labelled SVG arrow for a call, from x=`start` to x=`end`.

    If the call failed, `problem` is its error. The arrow is then red, with the error as a tooltip.
    """
    kind = "wrong" if problem else "sent"
    return (
        f'<g class="{kind}"><title>{escape(problem)}</title>'
        f'<line x1="{start}" x2="{end}" y1="{y}" y2="{y}"/>'
        f'<path d="M{end} {y}l-7 -4v8z"/>'
        f'<text x="{end - 10}" y="{y - 4}" class="said">{escape(label)}</text></g>'
    )


# -- the page --------------------------------------------------------------------------------------


def page(attempt: Mapping[str, Any], spans: list[TimelineSpan]) -> str:
    """Return the HTML page for `attempt`, which is an entry of `attempts.jsonl`."""
    title = escape(headline(attempt))
    total_s = max((span.end_s for span in spans), default=0.0) or 1.0
    rows = "\n".join(_row(span, total_s) for span in spans)
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title><style>{STYLE}</style></head>
<body><h1>{title}</h1>
<h2>When</h2>
{rows}
<h2>Who calls what</h2>
<div class="picture">{picture(spans)}</div></body></html>
"""


def _row(span: TimelineSpan, total_s: float) -> str:
    """Render a span as an HTML row, with a bar scaled to the total duration `total_s`."""
    kind = "engine" if span.is_step else "call"
    left, width = span.at_s / total_s * 100, span.took_s / total_s * 100
    color = "bad" if span.problem else kind
    problem = f'<p class="problem">{escape(span.problem)}</p>' if span.problem else ""
    return (
        f'<div class="row {kind}-row"><span class="name">{escape(span.name)}</span>'
        f'<span class="track"><span class="bar {color}" style="left:{left:.2f}%;'
        f'width:{min(width, 100 - left):.2f}%"></span></span>'
        f'<span class="ms">{milliseconds(span.took_s)}</span></div>{problem}'
    )
