"""Saves on real file systems that are nearly full, or with almost no file descriptors left. Each
attempt gets a little more room, until the save succeeds."""

from __future__ import annotations

import itertools
import os
import resource
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from quiesce.fsm.ports.outcome import Aborted, Saved, SaveOutcome, Skipped
from tests.crashes.trainer import DiskFaultTrainer
from tests.faults.as_root import administer
from tests.folders import folders
from tests.harness.processes import run

Sample = Callable[[Sequence[int], int], list[int]]
Room = Callable[[Path, int], AbstractContextManager[None]]
pytestmark = [pytest.mark.timeout(3600), pytest.mark.usefixtures("quickly")]


@contextmanager
def blocks(root: Path, left: int) -> Iterator[None]:
    """Fill the file system until only `left` blocks are free."""
    ballast, size_bytes = root / "ballast", os.statvfs(root).f_bsize
    with ballast.open("wb", buffering=0) as file:
        try:
            while file.write(b"\0" * size_bytes):
                pass
        except OSError:
            file.truncate(max(0, file.tell() - left * size_bytes))
        os.fsync(file.fileno())
    yield
    ballast.unlink()


@contextmanager
def inodes(root: Path, left: int) -> Iterator[None]:
    ballast = [root / f"ballast{number}" for number in range(os.statvfs(root).f_ffree - left)]
    for path in ballast:
        path.touch()
    yield
    for path in ballast:
        path.unlink()


@contextmanager
def open_files(_: Path, left: int) -> Iterator[None]:
    """Limit the process to `left` more open files."""
    limit, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = [os.open("/dev/null", os.O_RDONLY) for _ in range(left)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(taken, default=lowest_free() - 1) + 1, hard))
    for fd in taken:
        os.close(fd)
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def lowest_free() -> int:
    fd = os.open("/dev/null", os.O_RDONLY)
    os.close(fd)
    return fd


def tmpfs(folder: Path) -> None:
    options = "size=2m,nr_inodes=400"
    administer("mount", "-t", "tmpfs", "-o", options, "quiesce", str(folder))


def ext4(folder: Path) -> None:
    image = folder.with_suffix(".img")
    with image.open("wb") as file:
        file.truncate(8 << 20)
    administer("mkfs.ext4", "-q", "-b", "1024", "-m", "0", str(image))
    administer("mount", "-o", "loop", str(image), str(folder))


# For each case: the file system, the scarce resource, and its increment in a sampled run.
KINDS: dict[str, tuple[Callable[[Path], None], Room, int]] = {
    "a full tmpfs": (tmpfs, blocks, 5),
    "a full ext4": (ext4, blocks, 20),
    "no inodes left": (tmpfs, inodes, 8),
    "no descriptors left": (lambda _: None, open_files, 3),
}


@pytest.fixture
def folder(tmp_path: Path, kind: str) -> Iterator[Path]:
    path = tmp_path / "disk"
    path.mkdir()
    KINDS[kind][0](path)
    yield path
    if path.is_mount():
        # A failed test may leave files open. The mount disappears once they are closed.
        subprocess.run(["umount", "--lazy", str(path)], check=True)


@pytest.mark.tries("a save without enough room")
@pytest.mark.parametrize("kind", KINDS)
def test_a_save_without_enough_room_reports_why_and_the_next_one_works(
    folder: Path, kind: str, sample: Sample, tried: Callable[[], None]
) -> None:
    _, room, stride = KINDS[kind]

    async def main() -> None:
        trainer = DiskFaultTrainer(folder / "root")
        await trainer.begin()
        outcome = None
        begins = sample(range(stride), 1)
        for beyond in itertools.count(0, stride):
            for begin in begins:
                known = folders(trainer.root, "snapshot")
                with room(folder, begin + beyond):
                    outcome = await trainer.cluster.engine.save()
                await trainer.check(outcome, known)
                assert not getattr(outcome, "unreleased", {})
                tells_what_is_missing(outcome)
                await trainer.save_well()
                tried()
            if isinstance(outcome, Saved):
                break
        await trainer.cluster.engine.close()

    run(main(), seed=1)


def tells_what_is_missing(outcome: SaveOutcome) -> None:
    if isinstance(outcome, Aborted | Skipped):
        said = outcome.detail if isinstance(outcome, Skipped) else outcome.cause.detail
        assert "No space left on device" in said or "Too many open files" in said, said
