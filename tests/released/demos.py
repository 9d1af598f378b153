"""Demos between two lives: everything was killed, and the next one goes on."""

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

OPTIONS, RESTORED = "options.json", "restored.json"  # what it was told; what the next life found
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
        """Until some rollouts have finished, and others not."""
        with self.alive(0):
            self.until(lambda: self._ripe(0), "the kill")

    def restored(self) -> dict[str, Any]:
        """What has become of the rollouts, by number."""
        events = map(json.loads, self.places.events.read_text().splitlines())
        found = next(one for one in events if one["event"] == "restored")
        # The releases counted both kinds as started over.
        found["started_over"] += found.get("not_started", 0)
        return {name: found[name] for name in FOUND}

    def finished(self) -> Ended:
        self.until(lambda: "trainer" in self.mortal.exited(), "the rollouts to finish")
        self._look_who_saved()
        return self.audited()


def between(folder: Path, options: Options) -> Between:
    return Between(options, folder, Display(Progress(), Console(file=io.StringIO(), width=200)))
