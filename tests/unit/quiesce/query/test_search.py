"""Searching for rollouts in the snapshots of real jobs and in their files of kept rollouts."""

from __future__ import annotations

import asyncio
import json
import pickle
import shutil
from pathlib import Path
from typing import Any

import pytest
from obstore.store import LocalStore

from quiesce import FolderStore, SnapshotRejected
from quiesce.checks import virtual_time
from quiesce.participants.gym.saved import chunked_records
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.found import StoredHistory
from quiesce.query import search
from quiesce.query.search import Search, read
from quiesce.servers.resource import sessions
from quiesce.storage.bucket.store import BucketStore
from tests.branches import job as branches
from tests.crashes.saved_job import run_cli
from tests.fresh import REPOSITORY
from tests.harness.job import MODEL_S
from tests.recovery.job import TURNS, RecoveryJob, simulated
from tests.released import kept, named, unpack
from tests.unit.participants.histories.support import ended
from tests.unit.participants.local.job import job_attempt

RELEASED = REPOSITORY / "tests" / "released"
SNAPSHOT = "snapshot_000001-000005"  # In it, p0 is sealed, p1 has one turn and p2 has none.


@pytest.fixture
def released(tmp_path: Path) -> Path:
    return shutil.copytree(RELEASED / "e2608ce" / "roots" / "whole", tmp_path / "root")


def searched(root: Path | str, snapshot: str | None = None, **options: Any) -> Search:
    return Search(root, snapshot, None, pytest.fail, **options)


def by_id(root: Path | str, **options: Any) -> dict[str, StoredHistory]:
    return {found.history.rollout_id: found for found in searched(root, **options).newest()}


def keep(root: Path, *runs: tuple[str, int, int]) -> None:
    """Archive a finished rollout for each (id, incarnation, run) tuple."""

    async def keeping() -> None:
        keeper = RolloutArchive(root / "rollouts")
        for name, incarnation, run in runs:
            await keeper.keep(ended(name, run=run), incarnation)

    asyncio.run(keeping())


@simulated
async def test_unfinished_rollouts_can_be_read_while_their_job_runs(root: Path) -> None:
    job = RecoveryJob(root)
    await job.begin(save_after=2)
    found = by_id(root)["p1_g0"]
    history = found.history
    assert (found.state, history.agent, history.prompt, history.turns) == ("running", "agent", 1, 2)
    assert history.task["say"] == "prompt 1"
    assert (history.rows, history.sessions) == ({}, {})
    whole = by_id(root, forkable=True)["p1_g0"].history
    assert list(whole.rows) == ["p1_g0/call-1", "p1_g0/call-2"]
    assert whole.sessions["tools"]["rollout_id"] == "p1_g0"
    await job.finish()


@simulated
async def test_a_session_saved_in_chunks_is_returned_as_one_record(root: Path, monkeypatch) -> None:
    monkeypatch.setattr(chunked_records, "LONG_BYTES", 1)
    job = RecoveryJob(root, codec=None, mode="replay")
    await job.begin(save_after=1)
    await asyncio.sleep(MODEL_S)
    saved = await job.save()
    (file,) = (root / saved.snapshot).glob("gym/resource/tools/sessions*")
    assert '"part":' in file.read_text()
    line = json.loads(json.dumps(by_id(root, forkable=True)["p0_g0"].history.sessions["tools"]))
    known, _ = sessions.read_and_check(lambda _: iter([line]))
    live = job.servers["tools"]._sessions.entries["p0_g0"]
    assert known["p0_g0"].log.record().saved() == live.log.record().saved()


@simulated
async def test_a_rollout_known_only_to_the_ledger_takes_its_figures_from_its_row(
    root: Path,
) -> None:
    job = RecoveryJob(root)
    await job.begin(save_after=None)
    await job.finish()
    await job.save()
    figures = {(f.state, f.history.end, f.reward, f.turns, f.tokens) for f in by_id(root).values()}
    assert figures == {("sealed", "result", 1.0, TURNS, TURNS)}


@simulated
async def test_an_unfetched_result_is_found(root: Path) -> None:
    job = RecoveryJob(root)
    await job.begin(save_after=None)
    job.trainer.rl._seal = lambda *_, **__: asyncio.Event().wait()
    await asyncio.sleep(TURNS * MODEL_S)
    await job.save()
    figures = {(f.state, f.reward, f.turns, f.tokens) for f in by_id(root).values()}
    assert figures == {("finished", 1.0, TURNS, TURNS)}


@simulated
async def test_search_reports_why_a_rollout_starts_over(root: Path) -> None:
    await RecoveryJob(root, agent={"mode": "restart_only"}).begin()
    found = by_id(root)["p0_g0"]
    assert (found.state, found.reason.endswith("(restart_only)")) == ("starts_over", True)


@simulated
async def test_the_history_of_a_sealed_fork_comes_from_the_kept_rollouts(root: Path) -> None:
    job = branches.ForkableJob(root)
    job.keeps, job.turns = True, 2
    await job.until_turn(1)
    fork = f"{await job.fork(branches.PARENT, n=1)}_g0"
    await job.ended()
    await job.save()
    found = by_id(root, forkable=True)[fork]
    history = found.history
    assert (found.state, history.parent, history.agent) == ("sealed", branches.PARENT, "agent")
    assert (history.turns, len(history.rows), history.prompt) == (2, 2, 0)
    shutil.rmtree(root / "rollouts")
    found = by_id(root)[fork]
    assert (found.history.turns, found.turns, found.parent) == (0, 2, branches.PARENT)


def test_local_rollouts_are_counted_and_not_unpickled(tmp_path: Path, monkeypatch) -> None:
    async def playing() -> None:
        async with job_attempt(FolderStore(tmp_path)) as living:
            await living.play(member=0)
            living.play(member=1)
            await asyncio.sleep(1.5)
            await living.save()

    virtual_time.run(playing())
    monkeypatch.delattr(pickle, "loads")
    monkeypatch.delattr(pickle, "Unpickler")
    found = {name: (f.kind, f.state, f.turns) for name, f in by_id(tmp_path, forkable=True).items()}
    assert found == {"g/0": ("local", "finished", 3), "g/1": ("local", "running", 1)}


@pytest.mark.parametrize("root", kept("roots/*"), ids=named)
def test_released_roots_are_read(root: Path) -> None:
    found = [(f.state, f.reward, f.history.turns) for f in by_id(root, forkable=True).values()]
    assert found[::2] == [("sealed", 1.0, 0), ("running", None, 1), ("running", None, 0)]


def test_a_program_rollout_has_the_kind_program(tmp_path: Path) -> None:
    unpack(RELEASED / "coding_agents" / "1.tar.xz", tmp_path)
    (found,) = by_id(tmp_path / "root").values()
    assert (found.kind, found.history.turns) == ("program", 2)


def test_transfer_queues_checkpoint_is_opened_only_for_forks(tmp_path: Path, monkeypatch) -> None:
    unpack(RELEASED / "e2608ce" / "demos" / "transfer-queue.tar.xz", tmp_path)
    with monkeypatch.context() as looking:
        looking.delattr(pickle, "loads")
        assert len(list(read(tmp_path / "snapshots"))) == 4
    pytest.importorskip("transfer_queue")
    for history in read(tmp_path / "snapshots", forkable=True):
        assert len(history.rows) == history.turns > 0
        for row in json.loads(json.dumps(list(history.rows.values()))):
            assert (row["choice_lengths"], row["nonfinite_at"]) == ([len(row["token_ids"])], [])


def test_the_newest_run_of_each_rollout_is_chosen(released: Path) -> None:
    keep(released, ("p0_g0", 1, 0), ("p1_g0", 1, 0), ("p1_g1", 1, 3), ("p1_g1", 2, 1))
    keep(released, ("p10_g0", 1, 1), ("p10_g0", 2, 1))
    found = by_id(released)
    assert [(*f.head, f.state, f.history.turns) for f in found.values()] == [
        ("p0_g0", 1, 0, "sealed", 1),  # This has the ledger's state and the kept journal.
        ("p0_g1", 1, 0, "sealed", 0),
        ("p1_g0", 1, 0, "finished", 1),
        ("p1_g1", 2, 1, "finished", 1),
        ("p2_g0", 1, 0, "running", 0),
        ("p2_g1", 1, 0, "running", 0),
        ("p10_g0", 2, 1, "finished", 1),
    ]
    there = searched(released)
    assert len(there.runs(every=True)) == 11
    assert there.one("p1_g1@3").head == ("p1_g1", 1, 3)
    assert there.one("p1_g1@0").state == "running"
    assert there.one("p10_g0@1").incarnation == 2
    assert there.one("p10_g0@1.1").incarnation == 1
    assert there.one("p1") is None


def test_a_named_snapshot_is_read_without_newer_kept_rollouts(released: Path) -> None:
    keep(released, ("p0_g0", 1, 0), ("p1_g0", 1, 0), ("p9_g0", 1, 0))
    by_name, by_path = list(read(released, snapshot="1-5")), list(read(released / SNAPSHOT))
    assert by_name == by_path
    assert [(h.finished, h.turns) for h in by_name[::2]] == [(True, 1), (False, 1), (False, 0)]


def test_kept_rollouts_need_no_snapshot(released: Path) -> None:
    shutil.rmtree(released / SNAPSHOT)
    with pytest.raises(ValueError, match="no kept rollouts"):
        read(released)
    keep(released, ("p0_g0", 1, 0))
    for place in (released, released / "rollouts", *released.glob("rollouts/*")):
        assert list(by_id(place)) == ["p0_g0"]


def test_damaged_lines_are_skipped_with_a_warning(tmp_path: Path, caplog) -> None:
    keep(tmp_path, ("p0", 1, 0), ("p1", 1, 0), ("p2", 1, 0))
    (file,) = tmp_path.glob("rollouts/*")
    whole, cut, spaced = file.read_text().splitlines()
    lines = ['{"version":4}', "[]", whole, cut[:200], json.dumps(json.loads(spaced)), whole[:300]]
    file.write_text("\n".join(lines))
    assert [history.rollout_id for history in read(file)] == ["p0", "p2"]
    newer, counted, damaged = caplog.messages
    assert f"{file}:1: it has version 4, and this release reads up to 3" in newer
    assert (counted, f"{file}:4: " in damaged) == (f"skipped 2 lines of {file}", True)


def test_a_complete_last_line_needs_no_line_break(tmp_path: Path) -> None:
    keep(tmp_path, ("p0", 1, 0), ("p1", 1, 0))
    (file,) = tmp_path.glob("rollouts/*")
    file.write_text(file.read_text().rstrip())
    assert [history.rollout_id for history in read(file)] == ["p0", "p1"]


def test_warnings_about_damaged_lines_are_capped(tmp_path: Path, caplog) -> None:
    keep(tmp_path, *[(f"p{number}", 1, 0) for number in range(30)])
    (file,) = tmp_path.glob("rollouts/*")
    file.write_text(file.read_text().replace('"result"', '"other"'))
    assert list(read(file)) == []
    assert len(caplog.messages) == 11, "ten warnings, and one that stands for the rest"


def test_a_file_of_kept_rollouts_may_be_deleted_during_a_read(released: Path) -> None:
    keep(released, ("p9_g0", 1, 0))
    histories = read(released)
    shutil.rmtree(released / "rollouts")
    assert len(list(histories)) == 6


def test_changed_bytes_are_refused(released: Path) -> None:
    file = released / SNAPSHOT / "data_plane" / "train.jsonl"
    file.write_text(file.read_text().replace("1.0", "9.0"))
    with pytest.raises(SnapshotRejected, match=f"{SNAPSHOT}.*train.jsonl: its SHA-256"):
        read(released)


def test_a_signed_root_needs_its_key(released: Path, tmp_path: Path) -> None:
    (key := tmp_path / "key").touch(0o600)
    key.write_text("0123456789abcdef" * 4)
    assert run_cli(["sign", str(released), "--key-file", str(key)])[0] == 0
    with pytest.raises(SnapshotRejected, match="it is signed"):
        read(released)
    assert len(list(read(released, key=key))) == 6
    assert run_cli(["rollouts", str(released), "--key-file", str(key)])[0] == 0


def test_a_bucket_is_read_by_its_url(tmp_path: Path) -> None:
    async def playing() -> None:
        store = BucketStore(LocalStore(tmp_path / "bucket", mkdir=True), tmp_path / "staging")
        async with job_attempt(store) as living:
            await living.play(lambda: living.model("hello", seconds=0))
            await living.save()

    asyncio.run(playing())
    assert list(by_id(f"file://{tmp_path}/bucket")) == ["g/0"]


def test_search_uses_the_next_snapshot_if_one_is_pruned_during_the_read(
    tmp_path, monkeypatch
) -> None:
    async def playing() -> None:
        async with job_attempt(FolderStore(tmp_path / "root")) as living:
            for member in range(2):
                await living.play(member=member)
                await living.save()

    virtual_time.run(playing())
    older, newer = sorted(tmp_path.glob("root/snapshot_*"))
    aside, rollouts_in = newer.rename(tmp_path / "aside"), search.rollouts_in

    def late(*arguments: Any, **options: Any) -> list[StoredHistory]:
        if aside.exists():
            aside.rename(newer)
            shutil.rmtree(older)
        return rollouts_in(*arguments, **options)

    monkeypatch.setattr(search, "rollouts_in", late)
    assert {found.source for found in by_id(tmp_path / "root").values()} == {newer.name}
