"""Precopying records and carrying them between snapshots does not change what is saved.

The same rollouts continue from the same places (H11, F8).
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import offload, wire
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.servers.hold import writing
from quiesce.servers.hold.part import KeyedRecords, PartExport
from quiesce.servers.hold.writing import Writer
from quiesce.storage.parts.log import RecordLog
from tests.gym_world import (
    TIMED,
    GymHarness,
    commit,
    fence,
    folder_of,
    prepare,
    release,
    until,
)

ROLLOUTS = [f"p{number}_g0" for number in range(6)]


@pytest.fixture(autouse=True)
def _share_small_records(monkeypatch):
    monkeypatch.setattr(writing, "SMALL_BYTES", 0)


async def play_until(job: GymHarness, calls: int) -> None:
    """Let rollouts run until the model has received `calls` requests, then block the model."""
    job.upstream.open.set()
    await until(lambda: len(job.upstream.asked) >= calls)
    job.upstream.open.clear()


async def precopy(job: GymHarness) -> dict[str, wire.Report]:
    return await job.actor.precopy(wire.Precopy(fence=fence(0), **TIMED))


async def save(job: GymHarness, sequence: int) -> tuple[str, dict[str, wire.Report]]:
    by = fence(sequence)
    await job.actor.prepare_checkpoint(prepare(by, drain="none"))
    await job.actor.drain(wire.Drain(fence=by, **TIMED))
    (job.root / folder_of(by)).mkdir()
    reports = await job.actor.commit_checkpoint(commit(by))
    snapshot = f"snapshot_000001-{sequence:06}"
    (job.root / folder_of(by)).rename(job.root / snapshot)
    await job.actor.resume_checkpoint(release(by))
    return snapshot, {report.files[0].path.split("/")[1]: report for report in reports.values()}


async def _finished(root: Path, snapshot: str, saved: dict[str, wire.Report]) -> dict[str, Any]:
    """Restore a snapshot into new servers, finish its continuations, and return their results."""
    world, by = GymHarness(root), fence(1, incarnation=2)
    await world.stage(by, snapshot, saved)
    await world.release(by)
    found = {}
    for line in saved["agent"].continuations:
        call = line.last_committed_model_call_id
        reply = await world.run(
            line.rollout_id, attempt_index=1, incarnation=2, expect="continuation", expect_call=call
        )
        found[line.rollout_id] = reply.result
    return found


@pytest.mark.parametrize(("ahead", "long"), [(False, False), (True, False), (True, True)])
async def test_each_of_several_snapshots_continues_where_it_was_taken(
    tmp_path, monkeypatch, ahead, long
):
    if long:  # Read and write every message in a thread, and write every line separately.
        monkeypatch.setattr(offload, "LONG_BYTES", 0)
        monkeypatch.setattr(offload, "LONG_LISTS", 0)
        monkeypatch.setattr(writing, "BATCH_BYTES", 1)
    job = GymHarness(tmp_path)
    job.upstream.open.clear()
    runs = [job.start(name) for name in ROLLOUTS]
    snapshots = []
    for number, calls in enumerate((4, 7, 9, 12, 14), start=1):
        if ahead:
            await precopy(job)  # Rollouts advance between the precopy and the pause.
        await play_until(job, calls)
        snapshots.append(await save(job, number))
    job.upstream.open.set()
    whole = {run.json()["rollout_id"]: run.json()["result"] for run in await asyncio.gather(*runs)}
    for snapshot, saved in snapshots:
        assert len(saved["agent"].continuations) + len(saved["agent"].finished) == len(ROLLOUTS)
        found = await _finished(tmp_path, snapshot, saved)
        assert found == {name: whole[name] for name in found}


async def test_the_pause_does_not_rewrite_records_unchanged_since_the_precopy(
    tmp_path, monkeypatch
):
    job = GymHarness(tmp_path)
    job.upstream.open.clear()
    for name in ROLLOUTS:
        job.start(name)
    await until(lambda: len(job.upstream.asked) == len(ROLLOUTS))
    copied, append = [], RecordLog.append

    def noted(self, name, lines):
        copied.extend(lines.keys)
        append(self, name, lines)

    monkeypatch.setattr(RecordLog, "append", noted)
    told = (await precopy(job))["agent0"]
    assert {line.rollout_id for line in told.continuations} == set(copied) == set(ROLLOUTS)
    copied.clear()
    _, saved = await save(job, 1)
    assert copied == []
    assert len(saved["agent"].continuations) == len(ROLLOUTS)


async def test_a_server_whose_precopy_fails_can_still_save(tmp_path, monkeypatch):
    job = GymHarness(tmp_path / "missing")
    job.upstream.open.clear()
    job.start(ROLLOUTS[0])
    await until(lambda: job.upstream.asked)
    with pytest.raises(Refused, match="No such file"):
        await precopy(job)
    (tmp_path / "missing").mkdir()
    _, saved = await save(job, 1)
    assert [line.rollout_id for line in saved["agent"].continuations] == ROLLOUTS[:1]


async def test_lines_that_the_precopy_failed_to_write_are_written_by_the_save(
    tmp_path, monkeypatch
):
    """The disk write fails while the next lines are being serialized."""
    monkeypatch.setattr(writing, "BATCH_BYTES", 1)
    job = GymHarness(tmp_path)
    job.upstream.open.clear()
    for name in ROLLOUTS:
        job.start(name)
    await until(lambda: len(job.upstream.asked) == len(ROLLOUTS))
    with monkeypatch.context() as patched:
        patched.setattr(RecordLog, "append", _full)
        with pytest.raises(Refused, match="No space left"):
            await precopy(job)
    snapshot, saved = await save(job, 1)
    job.upstream.open.set()
    assert set(await _finished(tmp_path, snapshot, saved)) == set(ROLLOUTS)


def _full(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


class Part:
    """A part with the rollouts "a" and "b", where serializing "a" removes "b"."""

    def __init__(self) -> None:
        self._there = TrackedDict[int]()
        self._there.replace_all({"a": 1, "b": 1})

    def before_ahead(self, _: wire.Precopy) -> Iterator[None]:
        yield from ()

    def ahead(self, _: wire.Precopy) -> PartExport:
        return PartExport({"turns": KeyedRecords(self._there, self._line)}, wire.Report(""))

    def _line(self, name: str) -> tuple[int, bytes]:
        version = self._there.entries[name]
        self._there.drop("b")
        return version, b"{}\n"


async def test_a_rollout_that_is_removed_during_the_precopy_is_not_written(tmp_path):
    """The precopy may still be running when the server refreshes its rollouts for the snapshot."""
    writer = Writer(tmp_path, "gym/agent/a0", Part())
    await writer.precopy(wire.Precopy(fence=fence(0), **TIMED))
    assert writer._log._collections["turns"]._at.keys() == {"a"}
