"""Estimates how long a save would take from the timings of recent saves."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
from attrs import frozen

from quiesce.fsm.ports.outcome import Restored, Saved
from quiesce.fsm.ports.participant import RESTORE_STEPS, Outcome
from quiesce.monitoring.history import save_entries
from quiesce.util.daemons import to_daemon

Phases = Mapping[str, float]

RECENT = 5
WAITING = ("pause", "prepare", "drain")
# The restore steps count too, because the first save after a restore has to write in full what the
# restore read.
WRITING = ("precopy", "commit", "cut", "seal", "publish", *RESTORE_STEPS)
HISTORY_TIMEOUT_S = 1.0
_PHASES = dict[str, Annotated[float, msgspec.Meta(ge=0, lt=1e9)]]


@frozen
class Estimate:
    """How long a save is expected to take, based on the worst of the recent saves.

    Attributes:
        wait_s: The time for rollouts to reach a turn boundary. `save_before` can shorten it.
        write_s: The time to write and publish the snapshot. `save_before` cannot shorten it.
    """

    wait_s: float
    write_s: float

    @property
    def total_s(self) -> float:
        """The sum of `wait_s` and `write_s`."""
        return self.wait_s + self.write_s


class Estimator:
    """Collects the timings of an engine's saves and restores.

    Args:
        root: The folder with the attempt history of earlier processes, which is used until this
            process has saved.
    """

    def __init__(self, root: Path | str | None) -> None:
        self._root = root
        self._saves = deque[Phases](maxlen=RECENT)
        self._restore: list[Phases] = []

    def note(self, outcome: Outcome) -> None:
        """Remember the step timings of a successful save or restore."""
        if isinstance(outcome, Saved):
            self._saves.append(outcome.phases)
            self._restore = []
        elif isinstance(outcome, Restored) and outcome.snapshot is not None:
            self._restore = [outcome.phases]

    async def estimate(self, timeout_s: float = HISTORY_TIMEOUT_S) -> Estimate | None:
        """Return an estimate, or None if nothing was measured yet.

        Args:
            timeout_s: The time allowed for reading the attempt history.
        """
        measured = [*self._saves, *self._restore]
        if not self._saves and self._root is not None:
            with contextlib.suppress(OSError):  # includes TimeoutError
                async with asyncio.timeout(timeout_s):
                    measured += await to_daemon(_logged_phases, Path(self._root))
        return Estimate(_worst(measured, WAITING), _worst(measured, WRITING)) if measured else None


def _worst(measured: Iterable[Phases], steps: tuple[str, ...]) -> float:
    """Return the longest total time that any measured save or restore spent in these steps."""
    return max(sum(phases.get(step, 0.0) for step in steps) for phases in measured)


def _logged_phases(root: Path) -> list[Phases]:
    """Return the step timings of the latest saves, from the log in the snapshot folder `root`."""
    found: list[Phases] = []
    for line in islice(save_entries(root), RECENT):
        with contextlib.suppress(msgspec.ValidationError):
            found.append(msgspec.convert(line.get("phases"), _PHASES))
    return found
