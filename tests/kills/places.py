"""Labelled places in the processes of a job, at which a test can have a signal sent.

A process that reaches the chosen place signals itself or another process, so no test depends on
timing.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
from pathlib import Path
from typing import Any

from quiesce.demo.processes import marked_pids
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.storage.disk import durable
from tests.assembled.spec import write_atomically


class Places:
    """The places of one process. Two files hold the awaited place and whether it was reached."""

    def __init__(self, folder: Path, process: str) -> None:
        self.place, process = "", process.replace("/", "-")
        self._awaited, self._reached = folder / f"{process}.awaited", folder / f"{process}.reached"

    # -- the test's side -----------------------------------------------------------------------

    def wait_for(
        self, place: str, number: int = signal.SIGKILL, whom: tuple[str, str] | int | None = None
    ) -> None:
        """Arrange for the signal `number` to be sent when the process reaches `place`.

        The process signals itself unless `whom` names another one, either by pid or by its mark and
        a part of its command line.
        """
        self.place = place
        self._reached.unlink(missing_ok=True)
        write_atomically(self._awaited, json.dumps([place, int(number), whom]))

    @property
    def reached(self) -> bool:
        return self._reached.exists()

    # -- the process's side --------------------------------------------------------------------

    def reach(self, place: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            awaited, number, whom = json.loads(self._awaited.read_text(encoding="utf-8"))
            if awaited == place:
                pid = _pid(*whom) if isinstance(whom, list) else whom or os.getpid()
                self._awaited.rename(self._reached)  # Only one thread's rename can succeed.
                os.kill(pid, number)

    def install(self) -> None:
        """Make the storage layer's own crash points available as places."""
        point: Any = durable.crash_point

        def also(name: str) -> None:
            self.reach(f"disk.{name}")
            point(name)

        durable.crash_point = also

    def around(self, app: Any) -> Any:
        """Wrap a server's app, adding a place before each request and before each response."""

        async def served(scope: Any, receive: Any, send: Any) -> None:
            route = scope.get("path", "").rpartition("/")[2]

            async def answer(message: Any) -> None:
                if message["type"] == "http.response.start":
                    self.reach(f"{route}.answered")
                await send(message)

            if scope["type"] == "http":
                self.reach(f"{route}.asked")
            await app(scope, receive, answer)

        return served


def _pid(mark: str, command: str) -> int:
    """Return the newest matching pid, because the previous trainer's process may still be alive.

    Raises ValueError if no process matches.
    """
    return max(pid for pid in marked_pids(mark) if command in _command(pid))


def _command(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8").replace("\0", " ")
    except OSError:
        return ""


def _hook(name: str) -> Any:
    async def hook(self: Hooks, operation: Attempt | Restore) -> None:
        kind = "save" if isinstance(operation, Attempt) else "restore"
        self.places.reach(f"{kind}.{name}.{self.name}")

    return hook


class Hooks(Participant):
    """Adds a place to each hook. The participant's position in the order decides its timing."""

    def __init__(self, places: Places) -> None:
        self.places = places

    pause, prepare, drain, commit = map(_hook, ("pause", "prepare", "drain", "commit"))
    cut, resume = map(_hook, ("cut", "resume"))
    fence, restore, reconcile = map(_hook, ("fence", "restore", "reconcile"))


class Early(Hooks):
    name, calls = "early", frozenset({"gym"})


class Late(Hooks):
    name, called_by = "late", frozenset({"gym"})
