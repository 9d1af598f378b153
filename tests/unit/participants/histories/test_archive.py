"""The archive of finished rollouts: exact, compact, and never the cause of a failed rollout."""

from __future__ import annotations

import asyncio
import errno
import itertools
import json
import math
import os
import random
import stat
import threading
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from quiesce import FolderStore
from quiesce.participants.data_plane.packed import pack_row
from quiesce.participants.data_plane.tokens import PrefixTree
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.archive_format import decode_line, encode_line, pieces_to_store
from quiesce.participants.histories.history import History
from quiesce.query.archive_files import files_in
from quiesce.query.search import read
from quiesce.storage.disk import appender, line_file
from quiesce.storage.journal.journal import Resumption
from tests.crashes.saved_job import run_cli
from tests.folders import save
from tests.unit.participants.histories.sample_histories import history_of, model_call
from tests.unit.participants.histories.support import ended, ids_in


def rows_of(turns: int, conversations: int = 1) -> dict[str, Any]:
    """Return rows in which each call's prompt holds all earlier tokens of its conversation."""
    dice, said, rows = random.Random(1), [[] for _ in range(conversations)], {}
    for turn in range(turns):
        ids, new = said[turn % conversations], dice.choices(range(50_000), k=100)
        ids += new[:80]
        rows[f"p0_g0/call-{turn + 1}"] = {
            "logprobs": [-dice.random()], "prompt_token_ids": list(ids), "token_ids": new[80:],
        }  # fmt: skip
        ids += new[80:]
    return rows


def answered_with(rows: dict[str, Any]) -> History:
    """Return a history whose replies also contain their prompt's token ids, as vLLM's do."""
    calls = [
        model_call([], {"choices": [row], "none": {"prompt_token_ids": []}})
        for row in rows.values()
    ]
    return history_of(calls, finished=True, rows=rows)


async def test_an_archived_history_is_read_back_exactly(tmp_path: Path) -> None:
    odd = {"logprobs": [-math.inf, -0.0, 1e-300], "missing": "\ud800", "top": [[1, 2], [3, 4]]}
    rows = {**rows_of(3), "odd": odd, "empty": {"prompt_token_ids": []}}
    kept = [
        ended(rows=rows, prompt=7, agent="agent", run=2),
        ended("p0_g1", result=None, error="ValueError: \x1b\n"),
        History(rollout_id='p1 "é"', finished=True, result=[2**70]),
    ]
    keeper = RolloutArchive(tmp_path / "kept")
    for history in kept:
        await keeper.keep(history, 1)
    assert list(read(keeper.folder, forkable=True)) == kept
    assert next(read(keeper.folder)) == evolve(kept[0], rows={})


@pytest.mark.parametrize("conversations", [1, 3])
async def test_the_space_for_token_ids_grows_linearly_with_the_turns(
    tmp_path: Path, conversations
) -> None:
    sizes = []
    for turns in (30, 120):
        folder, history = tmp_path / str(turns), answered_with(rows_of(turns, conversations))
        await RolloutArchive(folder).keep(history, 1)
        assert list(read(folder, forkable=True)) == [history]
        sizes.append(sum(file.stat().st_size for file in folder.iterdir()))
    assert sizes[1] < 4.5 * sizes[0]


async def test_a_resumed_rollout_has_the_token_ids_of_all_its_servers_once(tmp_path: Path) -> None:
    rows = rows_of(30)
    logged_in_full = {key: pack_row(row, PrefixTree()) for key, row in rows.items()}
    history = ended(rows=rows)
    journal = evolve(history.journal, resumptions=(Resumption("restored", 1),))
    history = evolve(history, journal=journal)
    assert encode_line(evolve(history, rows=logged_in_full), 1) == encode_line(history, 1)
    await RolloutArchive(tmp_path).keep(evolve(history, rows=logged_in_full), 1)
    assert list(read(tmp_path, forkable=True)) == [history]


async def test_files_are_rotated_and_any_may_be_deleted(tmp_path: Path) -> None:
    line_bytes = sum(map(len, pieces_to_store(encode_line(ended("p0"), 1))))
    keeper = RolloutArchive(tmp_path, segment_bytes=line_bytes + 10)
    await asyncio.gather(*(keeper.keep(ended(f"p{number}"), 1) for number in range(5)))
    oldest, _, present = files_in(tmp_path)
    oldest.unlink()
    present.unlink()
    await keeper.keep(ended("p5"), 1)
    assert ids_in(tmp_path) == ["p2", "p3", "p5"]


async def test_each_incarnation_and_process_writes_its_own_file(tmp_path: Path) -> None:
    one, other = RolloutArchive(tmp_path), RolloutArchive(tmp_path)
    for number, (keeper, incarnation) in enumerate([(one, 1), (other, 1), (one, 2)]):
        await keeper.keep(ended(f"p{number}"), incarnation)
    assert [name.split("_")[1] for name in sorted(os.listdir(tmp_path))] == [
        "000001", "000001", "000002",
    ]  # fmt: skip


async def test_a_full_disk_warns_once_and_does_not_damage_other_records(
    tmp_path, monkeypatch, caplog
):
    def half(fd: int, data: bytes, _: object) -> None:
        os.write(fd, data[: len(data) // 2])
        raise OSError(errno.ENOSPC, "No space left on device")

    keeper = RolloutArchive(tmp_path)
    await keeper.keep(ended("p0"), 1)
    with monkeypatch.context() as full:
        full.setattr(line_file, "append_durably", half)
        await keeper.keep(ended("p1"), 1)
        await keeper.keep(ended("p2"), 1)
    assert ids_in(tmp_path) == ["p0"]
    await keeper.keep(ended("p3"), 1)
    assert ids_in(tmp_path) == ["p0", "p3"]
    failed, again = caplog.messages
    assert f"finished rollouts in {tmp_path} ([Errno 28] No space left" in failed
    assert " 2 rollouts" in again


async def test_a_disk_that_hangs_is_waited_for_once(tmp_path, monkeypatch, caplog) -> None:
    back, writes, write_all = threading.Event(), [], line_file.append_durably

    def hanging(*arguments: Any) -> None:
        writes.append(arguments)
        back.wait()
        write_all(*arguments)

    monkeypatch.setattr(line_file, "append_durably", hanging)
    keeper = RolloutArchive(tmp_path, limit_s=0.01)
    await asyncio.gather(*(keeper.keep(ended(f"p{number}"), 1) for number in range(3)))
    keeper._limit_s = 3600
    await keeper.keep(ended("p3"), 1)
    assert ["the disk took more than 0.01 s" in said for said in caplog.messages] == [True]
    back.set()
    async with keeper._write_lock:
        assert len(writes) == 1
    await keeper.keep(ended("p4"), 1)
    assert ids_in(tmp_path) == ["p0", "p1", "p2", "p4"]


async def test_a_waiting_archive_has_each_line_once_after_failed_syncs(tmp_path, monkeypatch):
    syncs = itertools.count()

    def fsync(_):
        if next(syncs) in (1, 5, 6):
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(appender, "RETRY_EVERY_S", 0)
    archive = RolloutArchive(tmp_path, segment_bytes=1000, waits=True)
    names = [f"p{number}" for number in range(6)]
    await asyncio.gather(*(archive.keep(ended(name), 1) for name in names))
    assert next(syncs) > 6
    assert sorted(ids_in(tmp_path)) == names


async def test_a_waiting_archive_does_not_wait_for_ever(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{RolloutArchive.__module__}.MAX_WAIT_S", 0.01)
    with pytest.raises(OSError, match="Repair that disk"):
        await RolloutArchive(tmp_path / "volume" / "rollouts", waits=True).keep(ended(), 1)


@pytest.mark.parametrize("depth", ["figures", "journal", "rows"])
def test_a_damaged_line_gives_no_rollout(depth):
    line = b"".join(pieces_to_store(encode_line(ended("p0"), 1)))
    assert decode_line(line, "", depth).history.rollout_id == "p0"
    with pytest.raises(ValueError, match="damaged"):
        decode_line(line.replace(b"p0", b"p1"), "", depth)


@pytest.mark.parametrize("compressed", ["AAAA", "not base64!", "KLUv/QBI"])
def test_details_that_cannot_be_decompressed_give_no_rollout(compressed):
    record = json.loads(b"".join(pieces_to_store(encode_line(ended("p0"), 1))))
    del record["crc32"]
    with pytest.raises(ValueError, match=r"damaged|base64"):
        decode_line(json.dumps(record | {"compressed": compressed}).encode(), "", "journal")


async def test_a_cancelled_call_does_not_disturb_the_next(tmp_path: Path) -> None:
    keeper = RolloutArchive(tmp_path)
    first = asyncio.create_task(keeper.keep(ended("p0"), 1))
    await asyncio.sleep(0)
    first.cancel()
    await keeper.keep(ended("p1"), 1)
    assert ids_in(tmp_path) == ["p0", "p1"]


async def test_the_folder_of_an_unmounted_volume_is_not_created(tmp_path: Path, caplog) -> None:
    await RolloutArchive(tmp_path / "volume" / "rollouts").keep(ended(), 1)
    assert os.listdir(tmp_path) == []
    assert "No such file or directory" in caplog.text


@pytest.mark.parametrize(
    ("access", "modes"),
    [("private", (0o700, 0o600)), ("group", (0o2750, 0o640)), ("group_write", (0o2770, 0o660))],
)
async def test_files_get_the_same_access_as_the_root(tmp_path: Path, access, modes) -> None:
    store, folder = FolderStore(tmp_path / "root", access=access), tmp_path / "root" / "rollouts"
    await store.open()
    await RolloutArchive(folder).keep(ended(), 1)
    await store.close()
    assert tuple(stat.S_IMODE(path.stat().st_mode) for path in (folder, *folder.iterdir())) == modes


async def test_the_store_and_its_commands_leave_the_folder_alone(tmp_path: Path, caplog) -> None:
    """The archive folder exists before the root is first opened."""
    await RolloutArchive(tmp_path / "rollouts").keep(ended(), 1)
    for _ in range(2):
        store = FolderStore(tmp_path)
        await store.open()
        await store.restored(None)
        await save(store, 1)
        await store.close()
    for command in (["list"], ["verify"], ["prune", "--keep", "1", "--left", "0s"], ["show"]):
        code, said = run_cli([*command, str(tmp_path)])
        assert (code, "rollouts/" in said) == (0, False), said
    assert (ids_in(tmp_path), caplog.messages) == (["p0_g0"], [])


async def test_a_line_whose_blobs_fail_midway_is_written_again_completely(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FailsOnce:
        size_bytes = 0
        reads = 0

        def read(self, digest: str) -> str:
            self.reads += 1
            if self.reads == 2:
                raise OSError(errno.EIO, "Input/output error")
            return digest[0]

    monkeypatch.setattr("quiesce.participants.histories.archive.WRITE_BYTES", 1)
    monkeypatch.setattr(appender, "RETRY_EVERY_S", 0)
    history = ended(rows={"call": {"headers": [["state blob", digit * 64] for digit in "12"]}})
    keeper = RolloutArchive(tmp_path / "kept", waits=True)
    await keeper.keep_line(lambda: encode_line(history, 1), 1, FailsOnce())
    complete = evolve(history, rows={"call": {"headers": [["state", "1"], ["state", "2"]]}})
    assert list(read(keeper.folder, forkable=True)) == [complete]
    assert [file.read_bytes().count(b'"version"') for file in files_in(keeper.folder)] == [1]
