"""Labelled places in the processes of a job. Whoever comes to the one that the test has named gets
a signal there, or another process does: no test has to be quick enough to meet an instant."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from pathlib import Path
from typing import Any

from quiesce.demo.processes import marked_pids
from quiesce.demo.spec import write_atomically
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.storage.disk import durable


class Places:
    """Of one process. Its two files are in the job's folder: what is awaited, and that it came."""

    def __init__(self, folder: Path, process: str) -> None:
        self.place, process = "", process.replace("/", "-")
        self._awaited, self._reached = folder / f"{process}.awaited", folder / f"{process}.reached"

    # -- the test's side -----------------------------------------------------------------------

    def wait_for(
        self, place: str, number: int = signal.SIGKILL, whom: tuple[str, str] | int | None = None
    ) -> None:
        """whom: another process than this one, by its pid, or by its mark and a part of its command
        line."""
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
                self._awaited.rename(self._reached)  # only once, from whatever thread
                os.kill(pid, number)

    def install(self) -> None:
        """The places that the storage has itself."""
        point: Any = durable.crash_point

        def also(name: str) -> None:
            self.reach(f"disk.{name}")
            point(name)

        durable.crash_point = also

    def around(self, app: Any) -> Any:
        """Of a server: each route, when it is asked, and before it answers."""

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
    """The newest: that of the trainer before may not have ended yet. Raises ValueError: there is
    none."""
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
    """A place in each hook; its neighbours in the order decide when that is."""

    def __init__(self, places: Places) -> None:
        self.places = places

    pause, prepare, drain, commit = map(_hook, ("pause", "prepare", "drain", "commit"))
    cut, resume = map(_hook, ("cut", "resume"))
    fence, restore, reconcile = map(_hook, ("fence", "restore", "reconcile"))


class Early(Hooks):
    name, calls = "early", frozenset({"gym"})


class Late(Hooks):
    name, called_by = "late", frozenset({"gym"})
