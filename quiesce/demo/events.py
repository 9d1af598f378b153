"""The demo's event stream, one JSON object per line, which the display follows.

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
from pathlib import Path
from typing import Any


class EventLog:
    """Appends events to a file, each with a single write.

    A kill can leave a partial line, which no reader has seen, so opening the log removes it. Pass
    `shared=True` to skip that if another process does it and may already be writing.
    """

    def __init__(self, path: Path, *, shared: bool = False) -> None:
        self.path = path
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        if not shared:
            os.truncate(path, len(_whole_lines(path)))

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


class Follow:
    """Tails an event log that another process is writing. A missing file counts as empty."""

    def __init__(self, path: Path) -> None:
        self.path, self._read = path, 0

    def new(self) -> list[dict[str, Any]]:
        """Return the events since the last call, leaving an incomplete last line for later."""
        if not self.path.exists():
            return []
        whole = _whole_lines(self.path, self._read)
        self._read += len(whole)
        return [json.loads(line) for line in whole.splitlines()]


def _whole_lines(path: Path, begin: int = 0) -> bytes:
    """Read a file from the offset `begin`, leaving out an incomplete last line."""
    with path.open("rb") as file:
        file.seek(begin)
        content = file.read()
    return content[: content.rfind(b"\n") + 1]
