"""Bad input changes nothing, and gets one clear message that names the problem and the fix."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from attrs import evolve

from quiesce import Anchor, Config, Engine, FolderStore
from quiesce.checks.memory import MemoryParticipant
from quiesce.fsm.ports.outcome import Aborted, SnapshotRejected
from quiesce.storage.folder.reader import read_manifest
from quiesce.storage.format.manifest import encode
from tests.unit.quiesce.cli.support import saved


def tree(root: Path) -> dict[str, bytes]:
    """Return the content of every snapshot file below `root`, to check that nothing changes."""
    return {
        str(path.relative_to(root)): path.read_bytes()
        for path in sorted(root.rglob("snapshot_*/**/*"))
        if path.is_file()
    }


def test_an_unwritable_root_fails_before_any_participant_is_paused(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.write_text("not a folder")

    async def main() -> None:
        participant = MemoryParticipant()
        engine = Engine(Config(), FolderStore(blocked / "root"), [participant])
        with pytest.raises(OSError, match="file"):
            await engine.save()
        assert participant.hooks() == []

    asyncio.run(main())


def restoring(root: Path, participants: list[MemoryParticipant], **options: str) -> None:
    async def main() -> None:
        engine = Engine(Config(), FolderStore(root), participants)
        try:
            await engine.restore(**options)  # type: ignore[arg-type]
        finally:
            await engine.close()

    asyncio.run(main())


def test_a_snapshot_of_another_topology_is_refused_with_the_difference(tmp_path: Path) -> None:
    root = tmp_path / "root"
    saved(root)
    before = tree(root)
    with pytest.raises(SnapshotRejected, match="judges"):
        restoring(root, [MemoryParticipant("sandboxes"), MemoryParticipant("judges")])
    assert tree(root) == before


def test_another_format_version_is_refused_with_both_numbers(tmp_path: Path) -> None:
    root = tmp_path / "root"
    saved(root)
    newer = MemoryParticipant("sandboxes")
    newer.format_version = 2
    with pytest.raises(SnapshotRejected, match=r"sandboxes.*1.*2"):
        restoring(root, [newer])
    assert newer.hooks() == []


def test_another_schema_is_refused(tmp_path: Path) -> None:
    root = tmp_path / "root"
    snapshot = saved(root)
    newer = evolve(read_manifest(snapshot), schema_version=9)
    (snapshot / "manifest.json").write_bytes(encode(newer))
    with pytest.raises(SnapshotRejected, match=r"manifest\.json.*schema.*9.*3"):
        restoring(root, [MemoryParticipant("sandboxes")])


def test_a_second_engine_on_the_same_root_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        first = Engine(Config(), FolderStore(tmp_path / "root"), [MemoryParticipant()])
        await first.open()
        second = Engine(Config(), FolderStore(tmp_path / "root"), [MemoryParticipant()])
        with pytest.raises(OSError, match="pid"):
            await second.open()
        await first.close()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("participants", "message"),
    [
        (["a", "a"], "two participants are called 'a'"),
        ([("a", {"b"})], "names 'b'.* are: a"),
        ([("a", {"b"}), ("b", {"a"})], "in a circle: a, b"),
    ],
)
def test_duplicate_unknown_and_circular_participants_are_rejected(
    participants: list[object], message: str, tmp_path: Path
) -> None:
    made = [
        MemoryParticipant(spec)
        if isinstance(spec, str)
        else MemoryParticipant(spec[0], calls=spec[1])  # type: ignore[index]
        for spec in participants
    ]
    with pytest.raises(ValueError, match=message):
        Engine(Config(), FolderStore(tmp_path), made)


@pytest.mark.parametrize(("step", "digest"), [(-1, "x"), (1.0, "x"), (True, "x"), (1, "")])
def test_an_anchor_needs_a_step_and_a_digest(step: object, digest: str) -> None:
    with pytest.raises(ValueError, match="Anchor"):
        Anchor(step, digest)  # type: ignore[arg-type]


def test_a_full_disk_in_a_part_aborts_and_names_the_participant(tmp_path: Path) -> None:
    from quiesce.checks.memory import Fault

    async def main() -> None:
        participant = MemoryParticipant("sandboxes")
        participant.fault("commit", Fault.fail())
        engine = Engine(Config(), FolderStore(tmp_path / "root"), [participant])
        outcome = await engine.save()
        await engine.close()
        assert isinstance(outcome, Aborted)
        assert outcome.cause.participant == "sandboxes"
        assert "no space left" in str(outcome.cause)
        assert not participant.is_held
        assert not list((tmp_path / "root").glob("tmp_*"))

    asyncio.run(main())


@pytest.mark.parametrize("counts", ["0x1", "2", "2x3x1x1", "2x", "1x2 ", "a"])
@pytest.mark.parametrize("option", ["--servers", "--restore-onto"])
def test_the_demo_rejects_malformed_server_counts(
    option: str, counts: str, capsys: pytest.CaptureFixture[str]
) -> None:
    from quiesce.cli import main

    assert main(["demo", option, counts]) == 2
    assert f"{option} must be like 2x3 (agent servers x tool servers)" in capsys.readouterr().err


@pytest.mark.parametrize("rollouts", ["0", "3", "18", "-4"])
def test_the_demo_requires_complete_groups(
    rollouts: str, capsys: pytest.CaptureFixture[str]
) -> None:
    from quiesce.cli import main

    assert main(["demo", "--rollouts", rollouts]) == 2
    assert "multiple of 4" in capsys.readouterr().err
