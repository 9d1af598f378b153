"""Plants each problem from docs/parts/operations.md in a job of simulated processes, and
applies the fix that the page recommends."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import io
import os
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal

import pytest
from attrs import evolve, frozen

from quiesce import Saved, Skipped, SkipReason
from quiesce.cli import main as cli
from quiesce.monitoring import watch
from quiesce.storage.disk import durable, tree
from tests.docs.snippets import prints_as_said
from tests.faults.disk import NoThreads
from tests.folders import folders
from tests.harness import job as jobs
from tests.harness.processes import OWN
from tests.http_faults.scenarios import RESULTS, busy

WRITING = frozenset({"write", "pwrite", "mkdir"})
INTERVAL_S = 2.0
ATTEMPTS = 30

Drain = Literal["calls", "none"]


class Night(jobs.InProcessJob):
    """A job that saves continuously. `ended_with` is the error that ended its last trainer, if any.
    `full` names the processes whose disk is full."""

    def __init__(
        self, root: Path, patch: pytest.MonkeyPatch, log: pytest.LogCaptureFixture, drain: Drain
    ) -> None:
        self.config = evolve(jobs.CONFIG, drain=drain)
        super().__init__(root)
        self.patch, self.log, self.ended_with, self.full = patch, log, "", set[str]()
        log.set_level("INFO", "quiesce")
        for module in (durable, tree, watch):
            patch.setattr(module, "os", _Os(self.full))
        patch.setattr(tree, "DAEMONS", NoThreads())  # A thread has no simulated process.
        patch.setattr(shutil, "disk_usage", self._disk_usage)

    def _disk_usage(self, _: Path) -> Any:
        return SimpleNamespace(free=0 if jobs.TRAINER in self.full else 1 << 40)

    async def begin(self) -> None:
        """Start the job, save two snapshots, and keep saving in the background."""
        await busy(self)
        for _ in range(2):
            await self.save()
        self._go_on_saving()

    async def says(self, where: str, line: str, within_s: int) -> None:
        """Wait until `line` appears in `where`. In `line`, ... matches anything."""
        for _ in range(within_s):
            said = PLACES[where](self)
            if any(prints_as_said(one, line) for one in said.splitlines()):
                return
            await asyncio.sleep(1.0)
        raise AssertionError(f"after {within_s} s {where} says\n{said}\nand not\n{line}")

    async def goes_on(self) -> None:
        """Check that saves work again and that every rollout finishes."""
        self._saving.cancel()
        for _ in range(ATTEMPTS):
            outcome = await self.try_save()
            if isinstance(outcome, Saved) or outcome == Skipped(SkipReason.NOTHING_CHANGED):
                break
            await asyncio.sleep(1.0)
        else:
            raise AssertionError(f"no snapshot: {outcome}")
        await self.trainer.does(self.trainer.working)
        assert (await self.trainer.rows()).keys() == RESULTS.keys()

    def _go_on_saving(self) -> None:
        async def attempts() -> None:
            while True:
                await asyncio.sleep(INTERVAL_S)
                await self.trainer.engine.save()

        self._saving = self.trainer.process.start(attempts())

    async def start_another_trainer(self) -> None:
        try:
            await self.start_trainer().restore()
        except Exception as error:  # noqa: BLE001  Python prints it, and the process ends
            self.ended_with = f"{type(error).__name__}: {error}"
            self.trainer.process.kill()
        else:
            self._go_on_saving()

    async def start_trainer_again(self) -> None:
        self.trainer.process.kill()
        await self.start_another_trainer()


class _Os:
    def __init__(self, full: set[str]) -> None:
        self._full = full

    def __getattr__(self, name: str) -> Any:
        process = OWN.get(None)  # This is None in the thread that writes the trainer's status.
        who = jobs.TRAINER if process is None else process.name
        return _no_room if name in WRITING and who in self._full else getattr(os, name)


def _no_room(*_: Any, **__: Any) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


# -- where to look, as the page calls it -----------------------------------------------------------


def prints(command: str, night: Night) -> str:
    said = io.StringIO()
    with contextlib.redirect_stdout(said):
        cli([command, str(night.root)])
    return said.getvalue()


PLACES: dict[str, Callable[[Night], str]] = {
    "`quiesce status`": partial(prints, "status"),
    "`quiesce list`": partial(prints, "list"),
    "`quiesce trace`": partial(prints, "trace"),
    "traceback": lambda night: night.ended_with,
    "trainer log": lambda night: "\n".join(night.log.messages),
}


# -- what goes wrong, and what is done about it ----------------------------------------------------


async def kill(name: str, night: Night) -> None:
    night.kill(name)


async def start(name: str, night: Night) -> None:
    """Restart the server, whether or not it is still running."""
    night.replace(name)


async def start_in_the_second_turn(name: str, night: Night) -> None:
    await asyncio.sleep(jobs.MODEL_S)
    await start(name, night)


async def stop(name: str, night: Night) -> None:
    night.network.hosts[name].process.stop()


async def hang(night: Night) -> None:
    """Make the tool stop responding."""
    night.servers["tools"]._codec.open.clear()


async def fill(name: str, night: Night) -> None:
    night.full.add(name)


async def make_room(night: Night) -> None:
    night.full.clear()


async def take_another_token(night: Night) -> None:
    with night.patch.context() as patch:
        patch.setattr(jobs, "TOKEN", "another one")
        await night.start_trainer_again()


async def mount_another_root(night: Night) -> None:
    root, night.root = night.root, night.root.with_name("elsewhere")
    night.root.mkdir()
    await start("tools", night)
    night.root = root


async def damage(night: Night) -> None:
    night.trainer.process.kill()
    newest = night.root / folders(night.root, "snapshot")[-1]
    part = next(path for path in sorted(newest.glob("gym/**/*.jsonl")) if path.stat().st_size)
    data = bytearray(part.read_bytes())
    data[-3] ^= 1
    part.unlink()  # The previous snapshot may share this file.
    part.write_bytes(data)


async def put_aside(night: Night) -> None:
    newest = night.root / folders(night.root, "snapshot")[-1]
    newest.rename(night.root / f"quarantine_{newest.name}")
    await night.start_trainer_again()


async def start_a_second_trainer(night: Night) -> None:
    first = night.trainer
    await night.start_another_trainer()
    night.trainer = first


async def slow_down(night: Night) -> None:
    host = night.network.hosts["tools"]
    app = host.app

    async def slowly(scope: Any, receive: Any, send: Any) -> None:
        if scope["path"].endswith("/commit"):
            await asyncio.sleep(1.0)
        await app(scope, receive, send)

    host.app = slowly


async def nothing(_: Night) -> None:
    """Do nothing, because the problem resolves itself."""


Do = Callable[[Night], Awaitable[None]]


@frozen
class Trouble:
    """A problem and its fix. It must be reported within `within_s` seconds of being planted."""

    plant: Do
    cure: Do
    within_s: int
    drain: Drain = "none"


TROUBLES = {  # The keys are the names that the page uses.
    "a tool server died": Trouble(partial(kill, "tools"), partial(start, "tools"), 10),
    "an agent server died": Trouble(partial(kill, "agent.0"), partial(start, "agent.0"), 10),
    "a server is frozen": Trouble(partial(stop, "tools"), partial(start, "tools"), 20),
    "a tool hangs": Trouble(hang, partial(start, "tools"), 20, drain="calls"),
    "a Gym server's disk is full": Trouble(partial(fill, "tools"), make_room, 5),
    "the trainer's disk is full": Trouble(partial(fill, jobs.TRAINER), make_room, 1),
    "the tokens differ": Trouble(take_another_token, Night.start_trainer_again, 1),
    "the roots differ": Trouble(mount_another_root, partial(start, "tools"), 5),
    "a damaged snapshot": Trouble(damage, put_aside, 1),
    "a second trainer": Trouble(start_a_second_trainer, nothing, 1),
    "a server restarted": Trouble(partial(start_in_the_second_turn, "agent.0"), nothing, 5),
    "a server is slow": Trouble(slow_down, partial(start, "tools"), 10),
}
