"""A real snapshot with every kind of part, and a job that would restore it: simulated processes.

Three prompts go at three speeds, so one has finished (training rows) while two are under way, and
with `small_bytes=0` their records lie in segments that snapshots share by hard links (F8).
"""

from __future__ import annotations

import asyncio
import io
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

from attrs import evolve, frozen

from quiesce.cli import main
from quiesce.fsm.ports.outcome import Saved
from quiesce.storage.parts.log import SegmentedRecords
from tests.gym_world import Upstream
from tests.harness.job import (
    CONFIG,
    GROUP,
    MODEL,
    TRAINER,
    InProcessJob,
    InProcessTrainer,
    result_of,
)
from tests.harness.processes import run
from tests.http_faults import scenarios

SPEEDS_S = {b"prompt 0": 1.0, b"prompt 1": 10.0, b"prompt 2": 12.0}
SAVES, BETWEEN_S = 3, 3.7  # the last one after a turn of `prompt 1` only


class ThreeSpeeds(InProcessJob):
    config, ahead = evolve(CONFIG, drain="none"), len(SPEEDS_S)
    tasks: Sequence[dict[str, Any]] = [{"say": say.decode()} for say in SPEEDS_S]

    def _app(self, name: str) -> Any:
        return _at_its_speed(Upstream().app) if name == MODEL else super()._app(name)

    def _server(self, *of: Any) -> Any:
        server = super()._server(*of)
        server.gate._writer._small_bytes = 0
        return server


def _at_its_speed(model: Any) -> Any:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        message = await receive()

        async def again() -> Any:
            return message

        await asyncio.sleep(next(s for say, s in SPEEDS_S.items() if say in message["body"]))
        await model(scope, again, send)

    return app


@frozen
class Whole:
    """A job whose trainer is gone. Its servers live on, and `snapshot` is the newest."""

    job: InProcessJob
    snapshot: Path
    content: dict[str, bytes]  # of the snapshot, by path

    @property
    def root(self) -> Path:
        return self.job.root

    def put_back(self) -> None:
        """Whatever was done to the snapshot is undone, in place: hard links stay."""
        for path in sorted(self.snapshot.rglob("*"), reverse=True):
            known = path.relative_to(self.snapshot).as_posix() in self.content
            if path.is_symlink() or not (path.is_dir() or (path.is_file() and known)):
                path.unlink()
            elif path.is_dir() and not any(path.iterdir()):
                path.rmdir()
        for name, data in self.content.items():
            path = self.snapshot / name
            if not path.exists() or path.read_bytes() != data:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(data)


def with_whole(
    root: Path, test: Callable[[Whole], Awaitable[None]], kind: type[InProcessJob] = ThreeSpeeds
) -> None:
    """Run a test on a snapshot of its own."""

    async def on_it() -> None:
        await test(await _saved(kind(root)))

    simulated(on_it)


def simulated(test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run a test of such jobs."""
    prompts = range(len(SPEEDS_S))
    results = {f"p{prompt}_g{n}": result_of(prompt) for prompt in prompts for n in range(GROUP)}
    logging.disable()  # servers and stores have much to say about all this
    try:
        with (
            mock.patch.object(scenarios, "RESULTS", results),
            mock.patch.object(SegmentedRecords.__init__, "__defaults__", (0,)),
        ):
            run(test(), seed=1)
    finally:
        logging.disable(logging.NOTSET)


async def _saved(job: InProcessJob) -> Whole:
    trainer = job.start_trainer()
    await trainer.restore()
    for _ in range(SAVES):
        await asyncio.sleep(BETWEEN_S)
        saved = await trainer.does(trainer.engine.save())
        assert isinstance(saved, Saved), saved
    trainer.process.kill()
    folder = job.root / saved.snapshot
    files = {
        path.relative_to(folder).as_posix(): path for path in folder.rglob("*") if path.is_file()
    }
    assert any(".index." in name for name in files), "no segments"
    assert any(path.stat().st_nlink > 1 for path in files.values()), "no hard links"
    return Whole(job, folder, {name: path.read_bytes() for name, path in files.items()})


@contextmanager
def calls_of(trainer: InProcessTrainer, job: InProcessJob) -> Iterator[list[str]]:
    """What the trainer asks of servers meanwhile."""
    asked: list[str] = []
    deliver = job.network._deliver

    async def noted(caller: str, name: str, request: Any, body: bytes) -> Any:
        if caller == TRAINER:
            asked.append(f"{request.method} {request.url.path}")
        return await deliver(caller, name, request, body)

    with mock.patch.object(job.network, "_deliver", noted):
        yield asked


def told(arguments: list[str]) -> tuple[int, str]:
    """The exit code of `quiesce ...`, and all that it prints."""
    out = io.StringIO()
    with redirect_stdout(out), redirect_stderr(out):
        code = main(arguments)
    return code, out.getvalue()
