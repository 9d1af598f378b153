"""The timeline of one attempt: its form in `attempts.jsonl`, and its display in a terminal.

The display can compare the attempt with the medians of other saves.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any

from attrs import asdict, frozen

from quiesce.fsm.running.trace import Trace, TraceEvent
from quiesce.util import strict

ENGINE = "engine"
WHERE = "a trace in attempts.jsonl"
BAR = 40  # the width of the bar chart, in characters
LONGER = 1.5  # the headline explains a pause that exceeds this multiple of the median


@frozen
class TimelineSpan:
    """One timed part of an attempt: an engine step, a participant's hook or a server request.

    Attributes:
        who: The engine, participant or server that did the work.
        what: The name of the step, hook or operation.
        at_s: The start time, in seconds since the first span began.
        problem: How it failed, or "" if it succeeded.
        by: For a server request, the participant that sent it.
    """

    who: str
    what: str
    at_s: float
    took_s: float
    problem: str = ""
    by: str = ""

    @property
    def end_s(self) -> float:
        return self.at_s + self.took_s

    @property
    def is_step(self) -> bool:
        """Whether the span is a step of the engine, rather than a hook call or a request."""
        return self.who == ENGINE

    @property
    def caller(self) -> str:
        """The name of the component that made the timed call, which by default is the engine."""
        return self.by or ENGINE

    @property
    def name(self) -> str:
        """The label to display, indented by the span's depth."""
        if self.is_step:
            return self.what
        return f"    {self.what} {self.who}" if self.by else f"  {self.who}.{self.what}"


@frozen
class MedianTimings:
    """The median timings of other saves.

    Attributes:
        pause_s: How long rollouts were held.
        took_s: The duration of each span, keyed by its `by`, `who` and `what`.
    """

    pause_s: float
    took_s: Mapping[tuple[str, str, str], float]

    @classmethod
    def of(cls, saves: Iterable[tuple[float, Iterable[TimelineSpan]]]) -> MedianTimings | None:
        """Return the medians of (pause, spans) pairs, or None if there are no saves."""
        pauses, times = list[float](), defaultdict[tuple[str, str, str], list[float]](list)
        for pause_s, spans in saves:
            pauses.append(pause_s)
            for span in spans:
                times[span.by, span.who, span.what].append(span.took_s)
        if not pauses:
            return None
        return cls(median(pauses), {key: median(took) for key, took in times.items()})

    def span_s(self, span: TimelineSpan) -> float | None:
        """Return this span's median duration in other saves, or None if they do not have it."""
        return self.took_s.get((span.by, span.who, span.what))

    def slower(self, spans: Sequence[TimelineSpan]) -> tuple[TimelineSpan, float] | None:
        """Return the step or call that made this save's pause long, and its extra seconds.

        A span's delay is its duration minus its median. Spans with over half of the largest delay
        are candidates. The most deeply nested one is chosen, because its callers only waited.
        """
        pause = next((span.at_s for span in spans if span.is_step and span.what == "pause"), 0.0)
        more_s = {
            span: span.took_s - (self.span_s(span) or 0.0) for span in spans if span.at_s >= pause
        }
        enough_s = max(more_s.values(), default=0.0) / 2
        found = [span for span, seconds in more_s.items() if seconds > enough_s]
        span = max(found, key=lambda span: (depth(span), more_s[span]), default=None)
        return None if span is None else (span, more_s[span])


def depth(span: TimelineSpan) -> int:
    """Return 0 for an engine step, 1 for a participant's hook and 2 for a server request."""
    return 0 if span.is_step else 1 if not span.by else 2


def spans_to_json(trace: Trace | None) -> list[dict[str, Any]]:
    """Return the spans of a trace as JSON-serializable data, in order of start time."""
    found = [span for event in (trace.events if trace else ()) if (span := _span(event))]
    first_s = min((span.at_s for span in found), default=0.0)
    found.sort(key=lambda span: (span.at_s, depth(span), -span.took_s))
    return [
        asdict(span, filter=lambda field, value: value != field.default)
        | {"at_s": round(span.at_s - first_s, 6), "took_s": round(span.took_s, 6)}
        for span in found
    ]


def _span(event: TraceEvent) -> TimelineSpan | None:
    """Return the span of a trace event, if it has one. Events are recorded when the work ends."""
    took_s = float(event.data.get("took_s", 0.0))
    begun_s = event.data.get("begun_s", event.at_s - took_s)
    if event.kind == "row" and event.data["step"]:
        return TimelineSpan(ENGINE, event.data["step"], begun_s, took_s, event.data["why"])
    if event.kind == "call":
        who, _, hook = event.what.rpartition(".")
        outcome = event.data["outcome"]
        problem = "" if outcome == "ok" else outcome
        return TimelineSpan(who, hook, begun_s, took_s, problem)
    if event.kind == "request":
        data = event.data
        at_s = event.at_s - data["ago_s"]
        return TimelineSpan(data["server"], event.what, at_s, took_s, data["problem"], data["by"])
    return None


def spans_from_json(records: Iterable[Any]) -> list[TimelineSpan]:
    """Parse the output of `spans_to_json` into spans. Raises BadInput."""
    spans = [strict.read(TimelineSpan, record, WHERE) for record in records]
    for span in spans:
        if not (0 <= span.at_s < math.inf and 0 <= span.took_s < math.inf):
            raise strict.BadInput(WHERE, ["at_s and took_s must be finite and not negative"])
    return spans


def lines(spans: list[TimelineSpan], usual: MedianTimings | None = None) -> Iterator[str]:
    """Yield a line for each timed step or call, with a bar that shows when it ran.

    `usual` adds a column with the median duration in other saves.
    """
    if usual is not None:
        yield f"{'':<28} {'began':>9} {'took':>9} {'usually':>12}"
    total_s = max((span.end_s for span in spans), default=0.0) or 1.0
    for span in spans:
        begin = int(span.at_s / total_s * (BAR - 1))
        length = max(1, round(span.took_s / total_s * BAR))
        bar = (" " * begin + ("=" if span.is_step else "-") * length)[:BAR]
        problem = f"  {span.problem}" if span.problem else ""
        times = f"{span.at_s * 1e3:9.1f} {span.took_s * 1e3:9.1f} ms"
        if usual is not None:
            known_s = usual.span_s(span)
            times += " " * 10 if known_s is None else f" {known_s * 1e3:9.1f}"
        yield f"{span.name:<28.28} {times} |{bar:<{BAR}}|{problem}"


def headline(
    attempt: Mapping[str, Any],
    spans: Sequence[TimelineSpan] = (),
    usual: MedianTimings | None = None,
) -> str:
    """Summarize a logged save or restore in one line: outcome, snapshot and pause length.

    `usual` has the median timings of other saves. If given, the line adds the median pause and,
    after a much longer pause, the step or call that was slow.
    """
    pause, not_held = attempt.get("pause_s"), attempt.get("not_held")
    not_held = list(map(str, not_held)) if isinstance(not_held, list) else []
    waited = "" if pause is None else f": {describe_hold(pause, not_held, f'{pause * 1e3:.0f} ms')}"
    if usual is not None and pause:
        waited += f", usually {usual.pause_s * 1e3:.0f} ms"
        if pause > LONGER * usual.pause_s and (slower := usual.slower(spans)):
            span, more_s = slower
            waited += f"; {span.who} took {milliseconds(more_s)} more to {span.what}"
    return f"{attempt['outcome']} {attempt.get('snapshot') or ''}{waited}".rstrip()


def describe_hold(pause_s: float, not_held: Sequence[str], duration: str) -> str:
    """Return a phrase that says which rollouts a save paused, and for how long.

    `not_held` names the components whose rollouts kept running. `duration` is `pause_s` as text.
    """
    if not not_held:
        return f"rollouts were held for {duration}"
    if not pause_s:
        return "no rollout was held"
    return f"rollouts, except those of {', '.join(not_held)}, were held for {duration}"


def milliseconds(seconds: float) -> str:
    """Format a duration in milliseconds, or in seconds from 10 s on."""
    return f"{seconds * 1e3:,.1f} ms" if seconds < 10 else f"{seconds:,.1f} s"
