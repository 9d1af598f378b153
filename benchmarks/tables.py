"""The report's tables. Their wording is kept apart from their numbers, so that it can change
without a new measurement."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from attrs import field, frozen


@frozen
class Layout:
    """A table's wording. The note is a template, filled in from the table's `setup`.

    Attributes:
        is_list: Whether it has one row, which is shown with a line for each measured column.
    """

    note: str
    columns: tuple[str, ...]
    is_list: bool = False


LAYOUTS = {
    "slow costs": Layout(
        "{rollouts} rollouts play for {seconds:g} s. Model calls take {model_s:g} s on average. "
        "Tool calls take {min_s:g} to {max_s:g} s, with a median of {median_s:g} s. `new_weights` "
        "is the longest wait of {updates} later weight updates, which let model calls in flight "
        "finish.",
        (
            *("tool", "throughput lost %", "saves", "median pause ms", "longest pause ms"),
            "new_weights s",
        ),
    ),
    "slow kills": Layout(
        "These calls are repeated after SIGKILL, and had run for these seconds before it. The "
        "figures are means per rollout, over {kills} kills.",
        (
            *("tool", "finished model calls", "model s", "finished tool calls", "tool s"),
            *("calls in flight", "in flight s"),
        ),
    ),
    "job": Layout(
        "{rollouts} live rollouts have {turns} turns and {tokens:,} tokens each, and {waiting} "
        "finished ones wait to be trained.",
        (
            "CPU of a turn, with the agent's and the tool's own work (ms)",
            "Of that, the agent server (ms)",
            "Of that, the policy server (ms)",
            "Of that, the tool's server (ms)",
            "Of that, the trainer (ms)",
            "Peak memory (MB)",
            "Snapshot (MB)",
            "The job's whole folder (MB)",
            "Pause of the first save (ms)",
            "Pause of a save after two more turns each (ms)",
            "New in that snapshot (MB)",
            "CPU of a restore (s)",
            "CPU of the replay after it (s)",
        ),
        is_list=True,
    ),
    "long turn": Layout(
        "A late turn costs more, because each request has the whole conversation. This is the mean "
        "of the last {turns} turns of one long rollout.",
        ("tokens", "CPU ms per turn", "agent server", "policy server"),
    ),
    "peer costs": Layout(
        "{rollouts} rollouts of {turns} turns and {tokens:,} tokens call a model that answers at "
        "once. The figures are medians of {repeats} runs. `added` is above the plain loop; for "
        "`Job`, above the one with an HTTP tool.",
        ("contender", "CPU ms per turn", "added", "MB on disk"),
    ),
    "peer kills": Layout(
        "The same rollouts have model calls of {call_s:g} s on average, and {kills} SIGKILLs in "
        "their first half. Finished turns and seconds redone are means over the rollouts. `CPU ms "
        "per turn` is the total at this pace, and `recovery CPU s` lasts until all call the model "
        "again.",
        (
            *("contender", "turns redone", "turns, worst kill", "seconds, worst kill"),
            *("CPU ms per turn", "recovery CPU s"),
        ),
    ),
    "simulated nodes": Layout(
        "Simulated nodes respond through the tree of relays, with 1 ms for each Ray call and each "
        "way over the network. The trainer and its row log are real, with fsyncs of 10 ms.",
        ("nodes", "rollouts", "save ms", "ledger line ms"),
    ),
    "saturation": Layout(
        "On {nodes:,} nodes, each of these processes would fill a core at `turns a second` in the "
        "whole job. That is extrapolated from {rollouts} rollouts of the reference job on two "
        "relays, less what an idle job uses. A turn has {lines:.2g} lines and {kb:.2g} kB. For the "
        "appender and the trainer's reading, those lines arrive on {nodes:,} connections, in "
        "batches of {batch}: what a node collects in {wait_ms} ms.",
        ("process", "count", "ms a turn", "turns a second"),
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
