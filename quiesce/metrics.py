"""Prometheus metrics of an engine (extra `metrics`).

Serve them with the trainer's own metrics, or start a server for them:

    Metrics(engine)
    prometheus_client.start_http_server(9400)

docs/reference/grafana.json is a dashboard for them.
"""

from __future__ import annotations

import time
from collections import Counter as Counted
from collections.abc import Iterator

from quiesce.engine.blocking import BlockingEngine
from quiesce.engine.engine import Engine
from quiesce.fsm.ports.outcome import (
    Aborted,
    NotPaused,
    Paused,
    Restored,
    Saved,
    Unresolved,
    is_needless,
)
from quiesce.fsm.ports.participant import Outcome
from quiesce.monitoring.watch import outcome_to_json
from quiesce.participants.controller.costs import Costs
from quiesce.participants.controller.reported import MEANINGS
from quiesce.participants.local.participant import LocalRollouts
from quiesce.util.importing import missing_extra

try:
    from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram
    from prometheus_client.core import CounterMetricFamily
    from prometheus_client.registry import Collector
except ModuleNotFoundError as error:
    raise missing_extra("Metrics", "metrics", error) from error

# The buckets range from a pause of a few rollouts to one that waits for a straggler.
BUCKETS_S = (0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300)
# Work that is done during these steps of a save may be missing from its snapshot.
WRITING_STEPS = ("commit", "cut", "seal", "publish", "resume")


class Metrics:
    """Prometheus metrics of an engine's saves, pauses and restores, counted from now on.

    Args:
        engine: The engine to observe.
        registry: Where to register the metrics. The default is the global registry.
    """

    def __init__(
        self, engine: Engine | BlockingEngine, registry: CollectorRegistry = REGISTRY
    ) -> None:
        self._attempts = Counter(
            "quiesce_attempts", "Saves, pauses and restores that ended.", ["outcome", "reason"],
            registry=registry,
        )  # fmt: skip
        self._steps = Histogram(
            "quiesce_step_seconds", "Time spent in each step of an attempt.", ["step"],
            buckets=BUCKETS_S, registry=registry,
        )  # fmt: skip
        self._pause = Histogram(
            "quiesce_pause_seconds", "How long rollouts waited for a snapshot.",
            buckets=BUCKETS_S, registry=registry,
        )  # fmt: skip
        self._held = Histogram(
            "quiesce_held_seconds", "How long rollouts waited for paused(), its block included.",
            buckets=BUCKETS_S, registry=registry,
        )  # fmt: skip
        self._saved_at = Gauge(
            "quiesce_last_saved_timestamp_seconds",
            "No crash loses work from before this time: the instant of a snapshot, or a restore.",
            registry=registry,
        )  # fmt: skip
        self._saved_at.set_to_current_time()  # 0 would look like a job that never saved
        self._size = Gauge(
            "quiesce_snapshot_bytes", "Size of the last snapshot's files, shared ones included.",
            registry=registry,
        )  # fmt: skip
        self._rollouts = Gauge(
            "quiesce_snapshot_rollouts", "Rollouts of the last snapshot, by what becomes of them.",
            ["state"], registry=registry,
        )  # fmt: skip
        self._left_out = Counter(
            "quiesce_left_out_rollouts",
            "Rollouts that a published snapshot is without, each time, by why.", ["reason"],
            registry=registry,
        )  # fmt: skip
        self._unreleased = Gauge(
            "quiesce_unreleased_servers", "Servers that did not confirm their last release.",
            registry=registry,
        )  # fmt: skip
        waiting = Gauge(
            "quiesce_waiting_rollouts",
            "Rollouts that have not continued since a server was lost or became unreachable.",
            registry=registry,
        )  # fmt: skip
        interval = Gauge(
            "quiesce_interval_seconds", "The time between periodic saves, or 0 if there are none.",
            registry=registry,
        )  # fmt: skip
        # Bypass status(), which would make a scrape wait for the engine's thread.
        inner = engine._engine if isinstance(engine, BlockingEngine) else engine
        if (watch := getattr(inner, "_watch", None)) is not None:
            registry.register(_RunCosts(watch.accounts.costs))
            waiting.set_function(lambda: watch.accounts.waiting().rollouts)
            interval.set_function(lambda: watch.interval_s or 0.0)
        engine.listen(self._ended)

    def _ended(self, outcome: Outcome) -> None:
        """Update the metrics with the outcome of a save, pause or restore."""
        entry = outcome_to_json(outcome)
        self._attempts.labels(entry["outcome"], entry.get("reason", "")).inc()
        if isinstance(outcome, Saved | Aborted | Unresolved | Restored):
            for step, seconds in outcome.phases.items():
                self._steps.labels(step).observe(seconds)
        if isinstance(outcome, Paused | NotPaused):
            self._held.observe(outcome.pause_s)
            for step, seconds in outcome.phases.items():  # labelled separately from save steps
                self._steps.labels(f"paused_{step}").observe(seconds)
        if isinstance(outcome, Saved | Aborted | Unresolved | Paused | NotPaused):
            self._unreleased.set(sum(map(len, outcome.unreleased.values())))
        if isinstance(outcome, Restored) or is_needless(outcome):
            self._saved_at.set_to_current_time()
        if isinstance(outcome, Saved):
            self._saved(outcome)

    def _saved(self, outcome: Saved) -> None:
        """Update the metrics that describe the latest snapshot."""
        self._pause.observe(outcome.pause_s)
        self._size.set(outcome.size_bytes)
        age_s = sum(outcome.phases.get(step, 0.0) for step in WRITING_STEPS)
        self._saved_at.set(time.time() - age_s)
        gym, local = (outcome.facts.get(name, {}) for name in ("gym", LocalRollouts.name))
        unfinished = local.get("rollouts", 0) - local.get("finished", 0)
        self._rollouts.labels("continues").set(gym.get("continuations", 0) + unfinished)
        self._rollouts.labels("finished").set(gym.get("finished", 0) + local.get("finished", 0))
        self._rollouts.labels("starts_over").set(len(outcome.left_out))
        for reason, count in Counted(outcome.left_out.values()).items():
            self._left_out.labels(reason).inc(count)


class _RunCosts(Collector):
    """Exports the job's total costs. Unlike the other metrics, they survive a trainer restart."""

    def __init__(self, costs: Costs) -> None:
        self._costs = costs

    def collect(self) -> Iterator[CounterMetricFamily]:
        """Yield a Prometheus counter for each kind of cost, labelled by cause."""
        totals = self._costs.totals()
        for name, meaning in MEANINGS.items():
            metric = "held_seconds" if name == "held_s" else name
            family = CounterMetricFamily(f"quiesce_run_{metric}", f"{meaning}.", labels=["cause"])
            for key, count in totals.items():
                if key.startswith(f"{name}/"):
                    family.add_metric([key.partition("/")[2]], count)
            yield family


__all__ = ["Metrics"]
