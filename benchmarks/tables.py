"""The report's tables. Their wording is kept apart from their numbers, so that it can change
without a new measurement."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from attrs import field, frozen

PHASES = ("prepare", "drain", "commit", "cut", "seal", "publish", "resume")
PAUSED_PHASES = ("prepare", "drain", "commit", "cut", "resume")  # with release_at="cut"


@frozen
class Layout:
    """Title and note are templates, filled in from a table's `setup`."""

    title: str
    note: str
    columns: tuple[str, ...]


LAYOUTS = {
    "scaling": Layout(
        "Scaling",
        "`Job` with its defaults, and release 0.2.0 in the same run. Rollouts have {turns} turns "
        "of 600 tokens. The save without changes has {idle:,} rollouts of one turn. A target for "
        "CPU time is a fixed share of the release's figure.",
        ("figure", "0.2.0", "target", "result", "verdict"),
    ),
    "slow costs": Layout(
        "Slow tools: cost of saving",
        "{rollouts} rollouts play for {seconds:g} s. Model calls take {model_s:g} s on average. "
        "Tool calls take {min_s:g} to {max_s:g} s, with a median of {median_s:g} s. `new_weights` "
        "is the longest wait of {updates} later updates, which let model calls in flight finish.",
        (
            *("tool", "throughput lost %", "saves", "median pause ms", "longest pause ms"),
            "new_weights s",
        ),
    ),
    "slow kills": Layout(
        "Slow tools: cost of a kill",
        "The calls that run again after SIGKILL, and the seconds that they had run before it. "
        "Means per rollout, over {kills} kills.",
        (
            *("tool", "finished model calls", "model s", "finished tool calls", "tool s"),
            *("calls in flight", "in flight s"),
        ),
    ),
    "job saves": Layout(
        "Reference job: saves",
        "{rollouts} live rollouts of {turns} turns and {tokens:,} tokens, and {waiting} finished "
        "ones. During each save, rollouts take turns at the rate of {call_s:g} s model calls. "
        "`pause`, `commit` and `cut` are wall-clock times. `CPU s` covers the whole save and those "
        "turns. `net CPU s` subtracts what as many turns cost at that pace without a save. The "
        "save after two turns is the one with the median pause of {repeats}.",
        (
            *("data plane", "save", "pause ms", "commit ms", "cut ms"),
            *("CPU s", "net CPU s", "MB", "new MB"),
        ),
    ),
    "job memory": Layout(
        "Reference job: memory",
        "MB in all processes. `idle` is before the first rollout, and `playing` is before the "
        "first save. The peaks are up to the end of the first save, and of the first after a "
        "restore.",
        ("data plane", "idle", "playing", "peak, saved", "peak, restored", "peak"),
    ),
    "job CPU": Layout(
        "Reference job: CPU time by process",
        "In seconds. `all turns` are the first {turns} of every rollout, and include the work of "
        "the loop and the tool. `others` are the servers' supervisor, Ray and TransferQueue.",
        ("data plane", "phase", "total", "trainer", "agent", "policy", "tool", "others"),
    ),
    "job floors": Layout(
        "Reference job: floors",
        "CPU time, measured right after the run on each data plane.",
        ("data plane", "MB", "write s", "read s", "loops s"),
    ),
    "long turn": Layout(
        "One turn of a long rollout",
        "CPU ms by process, as the mean of the last {turns} turns of a single rollout.",
        ("tokens", "policy server", "agent server", "trainer", "all", "floor"),
    ),
    "peer costs": Layout(
        "Peers: cost of a turn",
        "{rollouts} rollouts of {turns} turns and {tokens:,} tokens, with a model that answers at "
        "once. Medians of {repeats} runs. `added` is above the plain loop; for `Job`, above the "
        "one with an HTTP tool.",
        ("contender", "CPU ms per turn", "added", "MB on disk"),
    ),
    "peer kills": Layout(
        "Peers: cost of a kill",
        "The same rollouts with model calls of {call_s:g} s on average, and {kills} SIGKILLs in "
        "their first half. Turns and seconds redone are means over the rollouts. `CPU ms per turn` "
        "is the total at this pace, and `recovery CPU s` lasts until all call the model again.",
        (
            *("contender", "turns redone", "turns, worst kill", "seconds, worst kill"),
            *("CPU ms per turn", "recovery CPU s"),
        ),
    ),
    "pause": Layout(
        "Pause by rollouts",
        "Medians in ms, after 1% of the rollouts took a turn. `serving stall` covers only the time "
        "before the pause. The floor counts only the snapshot's new bytes.",
        ("rollouts", "pause", "pause CPU", *PHASES, "unpaused", "serving stall", "stall", "floor"),
    ),
    "first save": Layout(
        "First save and restore by rollouts",
        "Times in ms. `save` includes the precopy and the pause. `added MB` is the save's peak "
        "extra memory.",
        (
            *("rollouts", "MB", "pause", "save", "save CPU", "save / floor"),
            *("restore", "restore CPU", "restore / floor", "restore stall", "added MB"),
        ),
    ),
    "processes": Layout(
        "Pause by agent servers, one process per server",
        "Medians in ms, after 1% of the rollouts took a turn. `trainer`, `servers` and `busiest` "
        "are CPU time during the pause: in the trainer with its `GymCoordinator`, in all servers "
        "together and in the busiest server.",
        ("agent servers", "pause", *PHASES, "unpaused", "trainer", "servers", "busiest", "floor"),
    ),
    "cluster": Layout(
        "A job on Ray: real servers",
        "Medians in ms, with 1,000 rollouts on 4 relays, after 1% took a turn. `trainer`, `relays` "
        "and `all servers` are CPU time from the pause's start to the last resume. `call` is what "
        "one call to a relay costs its caller.",
        ("servers", "pause", *PAUSED_PHASES, "trainer", "relays", "all servers", "call"),
    ),
    "simulated nodes": Layout(
        "A job on Ray: simulated nodes",
        "Medians in ms, with the costs of the real servers, 1 ms of latency each way, and 10 ms "
        "fsyncs. 1% of the rollouts take a turn after the precopy. `save` is the whole save.",
        ("nodes", "rollouts", "pause", *PAUSED_PHASES, "save"),
    ),
    "saturation": Layout(
        "A job on Ray: what saturates first on {nodes:,} nodes",
        "The CPU time of a turn is measured on real Ray, with {rollouts} rollouts of {turns} turns "
        "of the reference job. It includes saves, and leaves out what an idle job uses. At `turns "
        "a second` in the whole job, each of these processes would fill one core.",
        ("process", "count", "ms a turn", "turns a second"),
    ),
    "parked": Layout(
        "Parked rollouts of {size_kb} kB on {agents} agent servers",
        "Times in seconds. `save` is the first save, including the precopy; `held` is its commit, "
        "cut, seal and publish. `pause` belongs to a second save, after adding 1% live rollouts. "
        "`peak GB` is the memory of the whole process.",
        (
            *("rollouts", "MB", "save", "save CPU", "MB/s", "save / floor", "held / floor"),
            *("pause", "pause CPU", "restore", "restore CPU", "restore / floor", "peak GB"),
        ),
    ),
    "garbage": Layout(
        "Garbage collection with live rollouts",
        "The rollouts start and take two turns each. `longest` is the longest collection in "
        "that time. `full` is one `gc.collect()` of the same heap, which is what Python's own "
        "schedule costs each time. Both are CPU time. `objects` counts those that the collector "
        "tracks, per rollout, in all three servers.",
        (
            *("rollouts", "objects", "full collections", "collecting %"),
            *("longest ms", "full ms", "longest / full"),
        ),
    ),
    "ahead": Layout(
        "Writing journals ahead",
        "Median ms per turn, with `write_ahead` off and on, on a local disk. Model and tool answer "
        "at once, and all three servers share one process.",
        ("rollouts", "off", "on", "on / off"),
    ),
    "waits": Layout(
        "Pause of {rollouts} rollouts with model calls in flight",
        "Medians of {repeats} saves, or one save if calls take over {long_s:g} s. Calls that never "
        "end run against `prepare_timeout_s={deadline_s:g}`.",
        ("model call", "settings", "outcome", "pause ms"),
    ),
    "weights": Layout(
        "Pause for a weight update",
        "Medians of {repeats}, in ms, without the time to load weights. Beside parked rollouts, 1% "
        "more get a model reply as the pause begins; otherwise 1% took a turn before it. "
        'The snapshot has `drain="calls"` beside `finish`, and `drain="none"` beside `freeze`.',
        ("rollouts", "which are", "generations", "update", "snapshot", "update / snapshot"),
    ),
    "cut": Layout(
        "Data-plane cut, {tokens} tokens per row",
        "All rows are new in the first cut, and 1% in the next. `TransferQueue` uses the queue's "
        "own checkpoint and `TransferQueueRows` saves rows by key; both run on Ray with two "
        "storage units. `list keys` is the listing that the trainer does at each optimizer step.",
        ("rows", "data plane", "first cut ms", "next cut ms", "ratio", "list keys ms"),
    ),
    "top logprobs": Layout(
        "Data-plane cut of {rows:,} rows with top-{top} logprobs",
        "Each row has {tokens} tokens. All rows are new in the first cut, and 1% in the next.",
        ("data plane", "MB", "first cut s", "MB/s", "next cut s"),
    ),
    "intervals": Layout(
        "Rollout time lost to saves, by interval",
        "{rollouts} rollouts take {turns} turns each. Model calls average {call_ms:g} ms and the "
        "cut is stretched to {cut_ms:g} ms. The percentages also apply to a job whose calls, "
        "intervals and pauses are all 100 times longer. `plan` is what `quiesce plan` predicts.",
        ("interval s", "saves", "pause ms", "lost ms per save", "plan ms", "lost %", "plan %"),
    ),
}


@frozen
class Table:
    """One benchmark's results. `kind` is a key of `LAYOUTS`, and each row is in column order."""

    kind: str
    setup: Mapping[str, Any] = field(factory=dict)
    rows: list[tuple[Any, ...]] = field(factory=list)

    @property
    def layout(self) -> Layout:
        return LAYOUTS[self.kind]

    @property
    def columns(self) -> tuple[str, ...]:
        return self.layout.columns

    def records(self) -> list[dict[str, Any]]:
        return [dict(zip(self.columns, row, strict=True)) for row in self.rows]


def cell(value: Any) -> str:
    """Format a value. Floats are rounded, since no measurement is accurate beyond three digits."""
    if not isinstance(value, float):
        return f"{value:,}" if isinstance(value, int) else "" if value is None else str(value)
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
