"""The demo's logs of events and of tool effects, and the progress that follows from them.

The kinds of event and their fields are:

| event | fields |
|---|---|
| rollout | rollout, run, state (running, parked, finished, trained, dropped), turn if known |
| starting | life (0 before the first kill), turns (the demo's total) |
| phase | phase (the engine's state) |
| snapshot | a line of the engine's history: outcome, snapshot, pause_s, phases, reason, detail |
| process | process, did (started, killed or exited), took_s, processes (how many were killed) |
| process, for a lost server | process, did (killed), kind, replicas (the rest of its service) |
| restored | snapshot, took_s; rollout counts in continued, answered, started_over, not_started |
| resumed | rollout, life, and how many calls and commands the snapshot holds for this program |
| step | step, rows (a count) |
| note | text |
| detail | text, shown only with --verbose |
"""

from __future__ import annotations

import json
import os
import secrets
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from attrs import define, field, frozen

from quiesce.participants.gym.protocol import wire
from quiesce.util import strict

# -- the event log ---------------------------------------------------------------------------------


class EventLog:
    """Appends events to a file, each with a single write.

    A kill can leave a partial line, which no reader has seen, so opening the log removes it. Pass
    `shared=True` to skip that if another process does it and may already be writing.
    """

    def __init__(self, path: Path, *, shared: bool = False) -> None:
        self.path = path
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        if not shared:
            os.truncate(path, len(_complete_lines(path)))

    def write(self, event: str, **data: Any) -> None:
        """Append an event of the named kind, with `data` as its fields."""
        self.append({"event": event, **data})

    def append(self, data: Any) -> None:
        """Append one JSON line. Raises OSError if it was only partly written."""
        line = json.dumps(data).encode() + b"\n"
        if os.write(self._file, line) != len(line):
            raise OSError(f"{self.path}: only a part of a line was written; is the disk full?")

    def close(self) -> None:
        os.close(self._file)


class LogTail:
    """Tails an event log that another process is writing. A missing file counts as empty."""

    def __init__(self, path: Path) -> None:
        self.path, self._read = path, 0

    def new(self) -> list[dict[str, Any]]:
        """Return the events since the last call, leaving an incomplete last line for later."""
        if not self.path.exists():
            return []
        complete = _complete_lines(self.path, self._read)
        self._read += len(complete)
        return [json.loads(line) for line in complete.splitlines()]


def _complete_lines(path: Path, begin: int = 0) -> bytes:
    """Read a file from the offset `begin`, leaving out an incomplete last line."""
    with path.open("rb") as file:
        file.seek(begin)
        content = file.read()
    return content[: content.rfind(b"\n") + 1]


# -- the log of tool effects -----------------------------------------------------------------------
# A restore rolls sessions back, but not this file. So the file shows afterwards which effects were
# applied, and how often.


@frozen(kw_only=True)
class Effect:
    """The log entry for one tool call that actually ran.

    Attributes:
        turn: 0 for the seed of a session, and 1, 2, ... for its steps.
        parent: The token of the session's previous effect, or "" for a seed.
        token: A unique id, which differs even when the same call is applied again.
    """

    kind: Literal["seed", "step"]
    rollout: str
    run: str
    lineage: str
    request: str
    turn: int
    parent: str
    token: str


class EffectLog(EventLog):
    """The log of the tool calls that actually ran, in which the audit looks for repeats."""

    def record(self, kind: Any, headers: Mapping[str, str], turn: int, parent: str) -> str:
        """Log that a tool call ran, for the audit, and return the new entry's random id.

        `headers` identifies the rollout, and `parent` is the id of its session's previous entry.
        """
        # For a server without a codec, the id has a suffix per history, as in `p1_g0.5e2c81aa`.
        rollout, _, _ = headers[wire.ROLLOUT].partition(".")
        effect = Effect(
            kind=kind,
            rollout=rollout,
            run=headers.get(wire.RUN, ""),
            lineage=headers.get(wire.LINEAGE, ""),
            request=headers.get(wire.REQUEST, ""),
            turn=turn,
            parent=parent,
            token=secrets.token_hex(12),
        )
        self.append(strict.write(effect))
        return effect.token


def read_effects(path: Path) -> tuple[Effect, ...]:
    """Return all logged tool calls in order. Raises `strict.BadInput` naming a bad line."""
    return tuple(
        strict.read(Effect, data, f"{path.name}, line {number}")
        for number, data in enumerate(LogTail(path).new(), start=1)
    )


# -- progress --------------------------------------------------------------------------------------


@frozen
class RolloutProgress:
    name: str
    run: int
    turn: int
    state: str


@frozen
class SaveProgress:
    """One save. `phases` holds the seconds per step, and `pause_s` is how long rollouts waited."""

    outcome: str
    snapshot: str
    pause_s: float
    phases: Mapping[str, float]


@define
class Progress:
    """The demo's state, updated from events in order and read by the display and the tables."""

    rollouts: dict[str, RolloutProgress] = field(factory=dict)
    snapshots: list[SaveProgress] = field(factory=list)
    phase: str = "idle"
    starts_s: dict[str, list[float]] = field(factory=dict)  # start-up times by process
    restores_s: list[float] = field(factory=list)
    crashes: list[str] = field(factory=list)  # names of the processes that were killed
    step: int = 0
    turns: int = 0  # the demo's total, which is an estimate on NeMo Gym
    played: set[tuple[str, int]] = field(factory=set)  # (rollout, turn)
    starting: bool = False

    @property
    def saved(self) -> list[SaveProgress]:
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
                self.rollouts[name] = RolloutProgress(name, run, turn, state)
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
                raise ValueError(
                    f"no such event: {kind!r} (quiesce.demo.events lists the valid ones)"
                )

    def counts(self) -> dict[str, int]:
        """Return the number of rollouts in each state."""
        return dict(Counter(rollout.state for rollout in self.rollouts.values()))

    def _snapshot(self, event: Mapping[str, Any]) -> str:
        """Record the outcome of a save, and return a line that describes it."""
        outcome, snapshot = event["outcome"], event.get("snapshot", "")
        made = SaveProgress(outcome, snapshot, event.get("pause_s", 0.0), event.get("phases", {}))
        self.snapshots.append(made)
        if outcome == "saved":
            return f"{snapshot} saved, rollouts paused for {made.pause_s:.2f} s"
        why = ": ".join(event[key] for key in ("reason", "detail") if event.get(key))
        return f"snapshot {outcome}: {why}"

    def _process(self, name: str, did: str, took_s: float | None) -> str:
        """Record that a process started, exited or was killed, and return a line about it.

        `did` is the verb, such as "started", and `took_s` is the duration, if it was measured.
        """
        if (name, did) == ("everything", "started"):
            self.starting = False
        if did == "killed":
            self.crashes.append(name)
        if took_s is None:
            return f"{name} {did}"
        self.starts_s.setdefault(name, []).append(took_s)
        return f"{name} {did} in {took_s:.1f} s"
