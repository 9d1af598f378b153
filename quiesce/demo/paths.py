"""The layout of a demo's folder."""

from __future__ import annotations

import hashlib
from pathlib import Path


class Places:
    """The paths below the demo's folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.snapshots = folder / "snapshots"
        self.logs = folder / "logs"
        self.anchors = folder / "anchors"
        self.effects = folder / "effects.jsonl"
        self.events = folder / "events.jsonl"
        self.evidence = folder / "evidence.json"
        self.sink = folder / "sink"
        self.spec = folder / "spec.json"
        self.calls = folder / "calls.jsonl"
        self.repositories = folder / "repositories"
        # The name is unique to this demo, so it identifies the processes of its sandboxes.
        self.scratch = folder / f"scratch-{hashlib.sha256(bytes(folder)).hexdigest()[:12]}"

    def make(self) -> None:
        """Create the demo's folders and an empty effect log, unless they exist."""
        for path in (self.snapshots, self.logs, self.anchors):
            path.mkdir(parents=True, exist_ok=True)
        self.effects.touch()

    def started(self, life: int) -> Path:
        """Return the file that the trainer creates after restoring in start number `life`."""
        return self.folder / f"started-{life}"
