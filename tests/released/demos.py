"""Demos that are archived after all their processes were killed, and later restored."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from rich.console import Console

from quiesce.demo.events import Progress
from quiesce.demo.options import Options
from quiesce.demo.report import Display
from quiesce.demo.supervisor import Ended, Supervisor

# These files hold the demo's options, and what the restore after the kill found.
OPTIONS, RESTORED = "options.json", "restored.json"
FOUND = ("snapshot", "continued", "started_over", "answered")


class Between(Supervisor):
    """A demo that is killed once."""

    @contextmanager
    def alive(self, life: int) -> Iterator[None]:
        try:
            self.start_model()
            self.start(life)
            yield
        finally:
            self.stop()

    def first(self) -> None:
        """Run the demo until some but not all rollouts have finished, then stop it."""
        with self.alive(0):
            self.until(lambda: self._ripe(0), "the kill")

    def restored(self) -> dict[str, Any]:
        """Return the restored snapshot, and the number of rollouts with each outcome."""
        events = map(json.loads, self.places.events.read_text().splitlines())
        found = next(one for one in events if one["event"] == "restored")
        # The archived releases counted rollouts that had not started as started over.
        found["started_over"] += found.get("not_started", 0)
        return {name: found[name] for name in FOUND}

    def finished(self) -> Ended:
        self.until(lambda: "trainer" in self.mortal.exited(), "the rollouts to finish")
        self._look_who_saved()
        return self.audited()


def between(folder: Path, options: Options) -> Between:
    return Between(options, folder, Display(Progress(), Console(file=io.StringIO(), width=200)))
