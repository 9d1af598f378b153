"""Demos that are archived after all their processes were killed, and later restored."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.assembled.supervisor import Supervisor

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
        [found] = self.restores()
        # The archived releases counted rollouts that had not started as started over.
        found["started_over"] += found.get("not_started", 0)
        return {name: found[name] for name in FOUND}
