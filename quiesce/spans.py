"""OpenTelemetry spans of an engine (extra `otel`).

    Spans(engine)  # exports through the trainer's tracer provider

Each save, pause or restore gets one span. Its children are the engine's steps, theirs are the
participants' hooks, and theirs are the slowest servers of each operation. The spans are created
from recorded times after the attempt has ended, so they do not delay it.
"""

from __future__ import annotations

import time

from quiesce.engine.blocking import BlockingEngine
from quiesce.engine.engine import Engine
from quiesce.fsm.ports.outcome import Skipped
from quiesce.fsm.ports.participant import Outcome
from quiesce.monitoring.timeline import TimelineSpan, spans_from_json, spans_to_json
from quiesce.monitoring.watch import outcome_to_json
from quiesce.util.importing import missing_extra

try:
    from opentelemetry import trace
    from opentelemetry.context import Context
    from opentelemetry.trace import Status, StatusCode, Tracer
except ModuleNotFoundError as error:
    raise missing_extra("Spans", "otel", error) from error


class Spans:
    """Reports an engine's saves, pauses and restores to an OpenTelemetry tracer, from now on.

    Args:
        engine: The engine to observe.
        tracer: The tracer to use. The default comes from the global tracer provider.
    """

    def __init__(self, engine: Engine | BlockingEngine, tracer: Tracer | None = None) -> None:
        self._engine, self._tracer = engine, tracer or trace.get_tracer("quiesce")
        engine.listen(self._ended)

    def _ended(self, outcome: Outcome) -> None:
        """Emit the OpenTelemetry spans of a save, pause or restore that has just ended."""
        recorded = self._engine.last_trace
        if recorded is None or isinstance(outcome, Skipped):
            return
        spans, now_ns = spans_from_json(spans_to_json(recorded)), time.time_ns()
        begun_ns = now_ns - _to_nanoseconds(max((span.end_s for span in spans), default=0.0))
        root = self._tracer.start_span(f"quiesce {recorded.table}", start_time=begun_ns)
        for key, value in outcome_to_json(outcome).items():
            if isinstance(value, str | int | float) or (key == "not_held" and value):
                root.set_attribute(f"quiesce.{key}", value)
        self._emit_children(trace.set_span_in_context(root), begun_ns, spans)
        root.end(now_ns)

    def _emit_children(self, root: Context, begun_ns: int, spans: list[TimelineSpan]) -> None:
        """Emit an operation's `spans`, each nested under its caller's active span or under `root`.

        Their times are relative to `begun_ns`, the start of the operation.
        """
        active: dict[str, tuple[float, Context]] = {}
        for span in spans:
            until_s, above = active.get(span.caller, (0.0, root))
            context = root if span.is_step or until_s < span.at_s else above
            start_ns = begun_ns + _to_nanoseconds(span.at_s)
            child = self._tracer.start_span(span.name.strip(), context, start_time=start_ns)
            if span.problem:
                child.set_status(Status(StatusCode.ERROR, span.problem))
            child.end(start_ns + _to_nanoseconds(span.took_s))
            active[span.who] = span.end_s, trace.set_span_in_context(child)


def _to_nanoseconds(seconds: float) -> int:
    return int(seconds * 1e9)


__all__ = ["Spans"]
