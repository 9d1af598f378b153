"""A damaged snapshot is never restored. Every reader reports the bad file and what to do, no server
is changed, and the job continues once the damage is undone."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.query import inspection
from quiesce.storage.format.names import MANIFEST
from tests.crashes.saved_job import SavedJob, ThreeSpeeds, calls_of, run_cli, with_saved_job
from tests.harness.job import InProcessTrainer
from tests.http_faults.scenarios import finish

REGION_BYTES = 64
Damage = tuple[str, Callable[[Path], object]]  # A file, and the function that damages it.


def flipped(content: dict[str, bytes]) -> Iterator[Damage]:
    for file, data in content.items():
        for begin in range(0, len(data), REGION_BYTES):
            yield file, lambda path, at=begin: _flip(path, at)


def truncated(content: dict[str, bytes]) -> Iterator[Damage]:
    for file, data in content.items():
        for size in range(0, len(data), REGION_BYTES):
            yield file, lambda path, size=size: os.truncate(path, size)


def appended(content: dict[str, bytes]) -> Iterator[Damage]:
    for file, data in content.items():
        if file.endswith(".log"):  # A snapshot holds only its beginning.
            continue
        for more in (b"\n", b"\0", data.splitlines(keepends=True)[-1] if data else b"{}\n"):
            yield file, lambda path, more=more: path.write_bytes(path.read_bytes() + more)


def removed(content: dict[str, bytes]) -> Iterator[Damage]:
    for file in content:
        yield file, Path.unlink


def swapped(content: dict[str, bytes]) -> Iterator[Damage]:
    for file, other in itertools.combinations(content, 2):
        if content[file] != content[other]:
            yield file, lambda path, file=file, other=other: _swap(path, file, other)


def replaced(content: dict[str, bytes]) -> Iterator[Damage]:
    """Replace each file with a link, folder or FIFO. The link has the same bytes, for now."""
    for file in content:
        yield file, _linked
        yield file, lambda path: (path.unlink(), path.mkdir())
        yield file, lambda path: (path.unlink(), os.mkfifo(path))


KINDS = (flipped, truncated, appended, removed, swapped, replaced)


CASES = [
    pytest.param(kind, id=kind.__name__, marks=pytest.mark.tries(f"damage: {kind.__name__}"))
    for kind in KINDS
]


@pytest.mark.parametrize("kind", CASES)
def test_damage_is_refused_by_restore_verify_and_show(
    kind: Callable[[dict[str, bytes]], Iterator[Damage]],
    tmp_path: Path,
    tried: Callable[[], None],
    sample: Callable[..., list[Damage]],
) -> None:
    async def walk(whole: SavedJob) -> None:
        trainer = whole.job.start_trainer()
        for file, damage in sample(list(kind(whole.content)), 12):
            damage(whole.snapshot / file)
            with calls_of(trainer, whole.job) as asked:
                await _refused(whole, trainer, file, others=kind is swapped)
            assert {call.split()[0] for call in asked} == {"GET"}, asked
            whole.put_back()
            tried()
        trainer.process.kill()
        await finish(whole.job)

    with_saved_job(tmp_path / "root", walk)


@pytest.mark.tries("damage: added")
def test_added_files_change_nothing_that_is_restored(
    tmp_path: Path, tried: Callable[[], None]
) -> None:
    async def walk(whole: SavedJob) -> None:
        before = inspection.show(whole.snapshot)["parts"]
        folders = {folder for file in whole.content for folder in Path(file).parents}
        names = (".DS_Store", "journals-000009.jsonl", "continuations.index.jsonl")
        for folder, name in itertools.product(folders, names):
            with (whole.snapshot / folder / name).open("x") as file:
                file.write("{}\n")
            tried()
        assert len(inspection.verify(whole.snapshot)["strays"]) == len(folders) * len(names)
        assert inspection.show(whole.snapshot)["parts"] == before
        await finish(whole.job)

    with_saved_job(tmp_path / "root", walk)


ROOT_DAMAGE: dict[str, Callable[[Path], object]] = {
    "removed": Path.unlink,
    "emptied": lambda path: path.write_bytes(b""),
    "flipped": lambda path: _flip(path, 0) if path.stat().st_size else path.write_bytes(b"x"),
    "a directory": lambda path: (path.unlink(), path.mkdir()),
    "a link": lambda path: _linked(path),
}


@pytest.mark.tries("damage: files of the root")
def test_a_damaged_root_never_restores_a_different_state(
    tmp_path: Path, tried: Callable[[], None]
) -> None:
    """After damage to any file outside the snapshots, the restore either loads the newest snapshot
    or raises. It never starts from nothing, although `if_none="start"` allows that."""

    async def walk(whole: SavedJob) -> None:
        kept = shutil.copytree(whole.root, tmp_path / "kept")
        files = [path.relative_to(kept) for path in sorted(kept.rglob("*")) if path.is_file()]
        beside = [path for path in files if not path.parts[0].startswith("snapshot_")]
        assert {Path("root.json"), Path("lock")} < set(beside)
        for file, damage in itertools.product(beside, ROOT_DAMAGE.values()):
            shutil.rmtree(whole.root)
            shutil.copytree(kept, whole.root)
            damage(whole.root / file)
            trainer = ThreeSpeeds(whole.root).start_trainer()
            with contextlib.suppress(SnapshotRejected, OSError):
                restored = await trainer.does(trainer.engine.restore(if_none="start"))
                assert restored is not None
                assert restored.snapshot == whole.snapshot.name, (file, restored)
            trainer.process.kill()
            tried()

    with_saved_job(tmp_path / "root", walk)


async def _refused(whole: SavedJob, trainer: InProcessTrainer, file: str, *, others: bool) -> None:
    with pytest.raises(SnapshotRejected) as restoring:
        await trainer.does(trainer.engine.restore(if_none="start"))
    with pytest.raises(SnapshotRejected) as verifying:
        inspection.verify(whole.snapshot)
    for error in (restoring.value, verifying.value):
        assert error.snapshot == whole.snapshot.name
        assert others or error.what.endswith(file) or file == MANIFEST, (file, str(error))
        assert error.way_out or "quiesce adopt" in error.why, str(error)
    for command in (["verify"], ["show"], ["show", "--why-not"]):
        code, said = run_cli([*command, str(whole.snapshot)])
        assert "Traceback" not in said
        assert re.search(r"(?s)refused: .+", said), (command, file, said)
        assert code == (0 if "--why-not" in command else 1)
    for command in ("list", "trace", "status"):
        assert "Traceback" not in run_cli([command, str(whole.root)])[1]
    assert whole.snapshot.is_dir(), "put aside by nobody's choice"


def _flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at + (len(data) - at - 1) % REGION_BYTES] ^= 1 << at // REGION_BYTES % 8
    path.write_bytes(data)


def _swap(path: Path, file: str, other: str) -> None:
    second = Path(str(path).removesuffix(file)) / other
    data = path.read_bytes()
    path.write_bytes(second.read_bytes())
    second.write_bytes(data)


def _linked(path: Path) -> None:
    root = next(folder for folder in path.parents if folder.name == "root")
    elsewhere = root.parent / "elsewhere"
    elsewhere.write_bytes(path.read_bytes())
    path.unlink()
    path.symlink_to(elsewhere)
