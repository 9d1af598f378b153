"""Draws a report's charts as SVG. Positions are percentages, so that text keeps its size."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence

from attrs import frozen

from quiesce.cli.report.figures import Score
from quiesce.cli.report.markup import Markup, tag

SIDES = ("a", "b")  # the CSS class that colors each folder
TICKS = 5
MOST_DOTS = 60
LARGEST = 1e300  # Differences of larger numbers overflow.


@frozen
class Axis:
    """A range of numbers that begins and ends at a round one."""

    ticks: Sequence[float]

    @classmethod
    def over(cls, numbers: Iterable[float], least_gap: float = 1e-9) -> Axis:
        drawable = [number for number in numbers if abs(number) < LARGEST] or [0.0]
        low = min(drawable)
        high = max(drawable)
        rough = max((high - low or abs(high) or 1) / TICKS, least_gap, abs(high) * 1e-9)
        power = 10 ** math.floor(math.log10(rough))
        gap = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= rough)
        first = math.floor(low / gap)
        last = max(math.ceil(high / gap), first + 1)
        return cls([round(number * gap, 12) for number in range(first, last + 1)])

    @classmethod
    def of_scores(cls, scores: Iterable[Score]) -> Axis:
        return cls.over(end for score in scores for end in _interval(score))

    def percent(self, number: float) -> float:
        share = (number - self.ticks[0]) / (self.ticks[-1] - self.ticks[0])
        return round(100 * min(1, max(0, share)), 2)


def _interval(score: Score) -> tuple[float, ...]:
    if score.mean is None:
        return ()
    return score.mean - (score.error or 0), score.mean + (score.error or 0)


def scale(axis: Axis) -> Markup:
    """Return the labels for a column of `whisker` drawings."""
    labels = (
        tag("text", f"{tick:g}", x=f"{axis.percent(tick)}%", y="70%", text_anchor="middle")
        for tick in axis.ticks
    )
    return tag("svg", labels, class_="whisker", aria_hidden="true")


def whisker(score: Score, axis: Axis, side: str) -> Markup:
    """Draw a mean as a dot, with a line of one standard error to each side."""
    places = (f"{axis.percent(tick)}%" for tick in axis.ticks)
    marks = [tag("line", x1=x, x2=x, y1="0", y2="100%", class_="grid") for x in places]
    if score.mean is not None:
        low, high = (f"{axis.percent(end)}%" for end in _interval(score))
        marks.append(tag("line", x1=low, x2=high, y1="50%", y2="50%", class_="error"))
        marks.append(tag("circle", cx=f"{axis.percent(score.mean)}%", cy="50%", r=4))
    return tag("svg", marks, class_=f"whisker {side}", aria_hidden="true")


def bar(share: float, kind: str) -> Markup:
    filled = tag("rect", width=f"{100 * share:.2f}%", height="100%", rx=2)
    return tag("svg", filled, class_=f"bar {kind}", aria_hidden="true")


def curves(series: Sequence[Sequence[tuple[int, Score]]], title: str) -> Markup:
    """Draw each folder's mean reward by step, in a band of one standard error."""
    steps = Axis.over((step for points in series for step, _ in points), least_gap=1)
    rewards = Axis.of_scores(score for points in series for _, score in points)
    marks = []
    for tick in rewards.ticks:
        y = f"{100 - rewards.percent(tick)}%"
        marks.append(tag("line", x1="0", x2="100%", y1=y, y2=y, class_="grid"))
        marks.append(tag("text", f"{tick:g}", x=-8, y=y, dy=4, text_anchor="end"))
    for tick in steps.ticks:
        x = f"{steps.percent(tick)}%"
        marks.append(tag("text", f"{tick:,.0f}", x=x, y="100%", dy=20, text_anchor="middle"))
    for side, points in zip(SIDES, series, strict=False):
        marks.append(tag("g", _curve(points, steps, rewards), class_=side))
    return tag("div", tag("svg", marks, role="img", aria_label=title), class_="curves")


def _curve(points: Sequence[tuple[int, Score]], steps: Axis, rewards: Axis) -> Iterator[Markup]:
    line, lower, upper, dots = [], [], [], []
    for step, score in points:
        if score.mean is None:
            continue
        x = steps.percent(step)
        y, low, high = (100 - rewards.percent(one) for one in (score.mean, *_interval(score)))
        line.append(f"{x},{y:.2f}")
        lower.append(f"{x},{low:.2f}")
        upper.append(f"{x},{high:.2f}")
        hint = tag("title", f"Step {step}: {score.mean:.4g}")
        dots.append(tag("circle", hint, cx=f"{x}%", cy=f"{y:.2f}%", r=3.5))
    yield tag(
        "svg",
        tag("polygon", points=" ".join([*lower, *reversed(upper)])),
        tag("polyline", points=" ".join(line)),
        viewBox="0 0 100 100",
        preserveAspectRatio="none",
    )
    yield from dots if len(dots) <= MOST_DOTS else ()


def ranges(numbers: Sequence[float]) -> dict[float, str]:
    """Label each number with its range in a histogram. The last range includes its upper end."""
    ticks = Axis.over(numbers).ticks
    starts = {number: bisect_right(ticks, number, 1, len(ticks) - 1) - 1 for number in numbers}
    return {number: f"{ticks[at]:g} to {ticks[at + 1]:g}" for number, at in starts.items()}
