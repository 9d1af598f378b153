"""A real snapshot with every kind of part, and a job of simulated processes that can restore it.

Three prompts run at different speeds, so one has finished and has training rows while two are in
flight. With `small_bytes=0`, their records are in segments that snapshots share by hard links (F8).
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
from starlette.requests import Request

from quiesce.cli import main
from quiesce.fsm.ports.outcome import Saved
from quiesce.storage.parts.log import SMALL_BYTES
from tests.harness.job import (
    CONFIG,
    GROUP,
    TRAINER,
    InProcessJob,
    InProcessTrainer,
    result_of,
)
from tests.harness.model import MockModel
from tests.harness.processes import run
from tests.http_faults import scenarios

SPEEDS_S = {b"prompt 0": 1.0, b"prompt 1": 10.0, b"prompt 2": 12.0}
SAVES, BETWEEN_S = 3, 3.7  # Only `prompt 1` completes a turn just before the last save.


class ThreeSpeeds(InProcessJob):
    config, ahead = evolve(CONFIG, drain="none"), len(SPEEDS_S)
    tasks: Sequence[dict[str, Any]] = [{"say": say.decode()} for say in SPEEDS_S]
    small_bytes = 0

    def __init__(self, root: Path, **settings: Any) -> None:
        super().__init__(root, model=MockModel(before=_at_its_speed), **settings)


async def _at_its_speed(request: Request) -> None:
    body = await request.body()
    await asyncio.sleep(next(s for say, s in SPEEDS_S.items() if say in body))


@frozen
class SavedJob:
    """A job whose trainer was killed but whose servers still run, and its newest snapshot."""

    job: InProcessJob
    snapshot: Path
    content: dict[str, bytes]  # The snapshot's files, by path.

    @property
    def root(self) -> Path:
        return self.job.root

    def put_back(self) -> None:
        """Undo all changes to the snapshot in place, so that hard links are preserved."""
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


def with_saved_job(
    root: Path,
    test: Callable[[SavedJob], Awaitable[None]],
    kind: type[ThreeSpeeds] = ThreeSpeeds,
    *,
    plain_files: bool = False,
) -> None:
    """Run a test on a freshly saved snapshot.

    With `plain_files`, each collection is a file of its own, which the test can edit.
    """
    small_bytes = SMALL_BYTES if plain_files else 0

    async def on_it() -> None:
        await test(await _saved(kind(root, small_bytes=small_bytes)))

    simulated(on_it, small_bytes)


def simulated(test: Callable[[], Coroutine[Any, Any, None]], small_bytes: int = 0) -> None:
    """Run a test that uses this module's jobs in simulated time."""
    prompts = range(len(SPEEDS_S))
    results = {f"p{prompt}_g{n}": result_of(prompt) for prompt in prompts for n in range(GROUP)}
    logging.disable()  # Servers and stores log a lot in these tests.
    try:
        with (
            mock.patch.object(scenarios, "RESULTS", results),
            mock.patch("quiesce.storage.folder.draft.SMALL_BYTES", small_bytes),
        ):
            run(test(), seed=1)
    finally:
        logging.disable(logging.NOTSET)


async def _saved(job: ThreeSpeeds) -> SavedJob:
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
    if not job.small_bytes:
        assert any(name.endswith(".log") for name in files), "no segments"
        assert any(path.stat().st_nlink > 1 for path in files.values()), "no hard links"
    return SavedJob(job, folder, {name: path.read_bytes() for name, path in files.items()})


@contextmanager
def calls_of(trainer: InProcessTrainer, job: InProcessJob) -> Iterator[list[str]]:
    """Yield a list that records the trainer's requests to servers inside the block."""
    asked: list[str] = []
    deliver = job.network._deliver

    async def noted(caller: str, name: str, request: Any, body: bytes) -> Any:
        if caller == TRAINER:
            asked.append(f"{request.method} {request.url.path}")
        return await deliver(caller, name, request, body)

    with mock.patch.object(job.network, "_deliver", noted):
        yield asked


def run_cli(arguments: list[str]) -> tuple[int, str]:
    """Run `quiesce` with these arguments, and return its exit code and all of its output."""
    out = io.StringIO()
    with redirect_stdout(out), redirect_stderr(out):
        code = main(arguments)
    return code, out.getvalue()
