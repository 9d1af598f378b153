"""Logs that outlive a kill: one of events, and one of the tool calls that have run."""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from attrs import frozen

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
