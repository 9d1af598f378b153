"""Draws the trace of an attempt as an SVG sequence diagram."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape

from quiesce.timeline import ENGINE, Span, depth, milliseconds

COLUMN, LINE, HEAD, MARGIN = 124, 26, 34, 62  # in px


def picture(spans: Sequence[Span]) -> str:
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


def _rows(spans: Sequence[Span], places: dict[str, int], width: int) -> Iterator[str]:
    """Yield the SVG for each span: a band for an engine step, or an arrow for a call."""
    for number, span in enumerate(spans):
        y = HEAD + LINE * number
        said = f"{span.what} {milliseconds(span.took_s)}"
        if span.is_step:
            yield f'<rect x="0" y="{y}" width="{width}" height="{LINE - 4}" class="step"/>'
            yield f'<text x="6" y="{y + 16}">{escape(said)}</text>'
        else:
            yield _arrow(places[span.caller], places[span.who], y + LINE - 8, said, span.problem)


def _arrow(start: int, end: int, y: int, said: str, problem: str) -> str:
    """Return an SVG arrow from x=`start` to x=`end`, labelled `said`, red if it failed."""
    kind = "wrong" if problem else "sent"
    return (
        f'<g class="{kind}"><title>{escape(problem)}</title>'
        f'<line x1="{start}" x2="{end}" y1="{y}" y2="{y}"/>'
        f'<path d="M{end} {y}l-7 -4v8z"/>'
        f'<text x="{end - 10}" y="{y - 4}" class="said">{escape(said)}</text></g>'
    )
