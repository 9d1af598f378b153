"""The trainer's event stream: one JSON object a line, written here, followed by the display.

Kinds and their fields, all plain data:

| event | fields |
|---|---|
| rollout | rollout, run, state (running, parked, finished, trained, dropped), turn if known |
| starting | life: 0 before the first kill; turns: of the whole demo |
| phase | phase: a state of the engine's table |
| snapshot | a line of the engine's history: outcome, snapshot, pause_s, phases, reason, detail |
| process | process, did: started, killed or exited; took_s; processes: how many were killed |
| process, of one lost server | process, did: killed; kind; replicas: the others of its service |
| restored | snapshot, took_s, continued, answered, started_over, not_started: how many rollouts |
| resumed | rollout, life; calls, commands: how many the snapshot holds of this program |
| step | step, rows: how many |
| note | text |
| detail | text, shown only with --verbose |
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any


class EventLog:
    """Appends events, each in one write.

    A kill can cut a write short. Nobody was told of such an event: opening the log drops it.
    shared: another process does that, and may be writing already.
    """

    def __init__(self, path: Path, *, shared: bool = False) -> None:
        self.path = path
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        if not shared:
            os.truncate(path, len(_whole_lines(path)))

    def write(self, event: str, **data: Any) -> None:
        self.append({"event": event, **data})

    def append(self, data: Any) -> None:
        """Raises OSError when the line did not get out whole."""
        line = json.dumps(data).encode() + b"\n"
        if os.write(self._file, line) != len(line):
            raise OSError(f"{self.path}: only a part of a line was written; is the disk full?")

    def close(self) -> None:
        os.close(self._file)


class Follow:
    """Reads an event log that somebody else is writing. A file that is not there yet is empty."""

    def __init__(self, path: Path) -> None:
        self.path, self._read = path, 0

    def new(self) -> list[dict[str, Any]]:
        """The events since the last call; a line that is not whole yet waits for its end."""
        if not self.path.exists():
            return []
        whole = _whole_lines(self.path, self._read)
        self._read += len(whole)
        return [json.loads(line) for line in whole.splitlines()]


def _whole_lines(path: Path, begin: int = 0) -> bytes:
    with path.open("rb") as file:
        file.seek(begin)
        content = file.read()
    return content[: content.rfind(b"\n") + 1]
