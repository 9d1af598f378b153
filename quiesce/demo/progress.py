"""Aggregates the event stream of a running demo (quiesce.demo.events) into its current state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from attrs import define, field, frozen


@frozen
class Rollout:
    name: str
    run: int
    turn: int
    state: str


@frozen
class Snapshot:
    """One save. `phases` holds the seconds per step, and `pause_s` is how long rollouts waited."""

    outcome: str
    snapshot: str
    pause_s: float
    phases: Mapping[str, float]


@define
class Progress:
    """The demo's state, updated from events in order and read by the display and the tables."""

    rollouts: dict[str, Rollout] = field(factory=dict)
    snapshots: list[Snapshot] = field(factory=list)
    phase: str = "idle"
    starts_s: dict[str, list[float]] = field(factory=dict)  # start-up times by process
    restores_s: list[float] = field(factory=list)
    crashes: list[str] = field(factory=list)  # names of the processes that were killed
    step: int = 0
    turns: int = 0  # the demo's total, which is an estimate on NeMo Gym
    played: set[tuple[str, int]] = field(factory=set)  # (rollout, turn)
    starting: bool = False

    @property
    def saved(self) -> list[Snapshot]:
        """The saves that succeeded."""
        return [snapshot for snapshot in self.snapshots if snapshot.outcome == "saved"]

    @property
    def status(self) -> str:
        """A short line that says how many turns have been played."""
        played = f"{len(self.played)} of {max(self.turns, len(self.played))} turns played"
        return f"{played}, processes are starting" if self.starting else played

    def apply(self, event: Mapping[str, Any]) -> str | None:
        """Apply one event, and return a line that describes it, or None for a minor event.

        Raises ValueError for an unknown kind of event.
        """
        match event.get("event"):
            case "rollout":
                name, run, state = event["rollout"], event["run"], event["state"]
                turn = event.get("turn", self.rollouts[name].turn if name in self.rollouts else 0)
                self.rollouts[name] = Rollout(name, run, turn, state)
                if turn:
                    self.played.add((name, turn))
                return None
            case "starting":
                self.starting, self.turns = True, event["turns"]
                return None
            case "phase":
                self.phase = event["phase"]
                return None
            case "snapshot":
                return self._snapshot(event)
            case "process":
                return self._process(event["process"], event["did"], event.get("took_s"))
            case "restored":
                self.restores_s.append(event["took_s"])
                return (
                    f"restored {event['snapshot']} in {event['took_s']:.2f} s: "
                    f"{event['continued']} rollouts continue, {event['answered']} had finished, "
                    f"{event['started_over']} start over"
                )
            case "resumed":
                return "{rollout}: replays {calls} calls and {commands} commands".format_map(event)
            case "step":
                self.step = event["step"]
                states = ", ".join(f"{n} {state}" for state, n in sorted(self.counts().items()))
                rows = f"train step {event['step']} on {event['rows']} rows"
                return f"{rows}; rollouts: {states or 'none yet'}"
            case "note" | "detail":
                return str(event["text"])
            case kind:
                raise ValueError(f"no such event: {kind!r} (quiesce.demo.events has a table)")

    def counts(self) -> dict[str, int]:
        """Return the number of rollouts in each state."""
        return dict(Counter(rollout.state for rollout in self.rollouts.values()))

    def _snapshot(self, event: Mapping[str, Any]) -> str:
        """Record the outcome of a save, and return a line that describes it."""
        outcome, snapshot = event["outcome"], event.get("snapshot", "")
        made = Snapshot(outcome, snapshot, event.get("pause_s", 0.0), event.get("phases", {}))
        self.snapshots.append(made)
        if outcome == "saved":
            return f"{snapshot} saved, rollouts paused for {made.pause_s:.2f} s"
        why = ": ".join(event[key] for key in ("reason", "detail") if event.get(key))
        return f"snapshot {outcome}: {why}"

    def _process(self, name: str, did: str, took_s: float | None) -> str:
        """Record that a process started, exited or was killed, and return a line about it."""
        if (name, did) == ("everything", "started"):
            self.starting = False
        if did == "killed":
            self.crashes.append(name)
        if took_s is None:
            return f"{name} {did}"
        self.starts_s.setdefault(name, []).append(took_s)
        return f"{name} {did} in {took_s:.1f} s"
