"""The row log has exactly the contents of the newest save point, and frees the others."""

import asyncio
import json
import random

import pytest

from quiesce.participants.data_plane.log_lines import JOURNAL, json_line
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.row_index import with_sources
from quiesce.sandboxes.backends import save_point_log
from quiesce.sandboxes.backends.save_point_log import PackReader, SavePointLog
from quiesce.storage.disk.contents import Contents

FILE_BYTES = 1000


class Sandbox:
    """Logs save points of random files into a real row log."""

    def __init__(self, plane):
        self.plane = plane
        self.contents = Contents()
        self.written = asyncio.Queue()
        self.log = SavePointLog(LogSink(self._append), "p0_g0", "contents")

    async def _append(self, lines):
        await self.plane.append(lines)
        if b'{"number"' in lines[-1]:
            self.written.put_nowait(None)

    def save(self, number, files):
        needed = frozenset(map(self.contents.add, files))
        data = json.dumps({"number": number, "count": len(needed)}).encode()
        self.log.write_soon(
            self.contents, needed, lambda packs: [json_line(JOURNAL, "point", data, packs)]
        )

    async def logged(self):
        """Wait for the next save point, and return its number and its files."""
        await self.written.get()
        [row] = await self.plane.find(JOURNAL, ["point"])
        point, *packs = with_sources([row])
        reader = PackReader()
        for pack in reversed(packs):
            await reader.add(json.loads(await self.plane.journal_text([pack])))
        record = json.loads(await self.plane.journal_text([point]))
        digests, contents = reader.take("p0_g0", record["count"])
        return record["number"], set(map(contents.get, digests))


@pytest.fixture
async def sandbox(tmp_path, monkeypatch):
    monkeypatch.setattr(save_point_log, "PACK_BYTES", 3 * FILE_BYTES)
    monkeypatch.setattr(save_point_log, "SLACK_BYTES", 0)
    plane = LogDataPlane(tmp_path)
    yield Sandbox(plane)
    await plane.close()


async def test_each_save_point_has_its_files_and_replaced_ones_are_freed(sandbox):
    dice = random.Random(0)
    pool = [dice.randbytes(FILE_BYTES) for _ in range(30)]
    files = set()
    for number in range(60):
        files ^= set(dice.sample(pool, dice.choice([0, 1, 2, 20])))
        sandbox.save(number, files)
        assert await sandbox.logged() == (number, files)
        # At most half of a chain is unused, and base64 adds a third.
        assert sandbox.plane.index.live_bytes < 3 * len(pool) * FILE_BYTES + 10_000


async def test_a_newer_save_point_overtakes_one_that_waits(sandbox):
    sandbox.save(0, [b"old"])
    sandbox.save(1, [b"new"])
    assert await sandbox.logged() == (1, {b"new"})


async def test_a_save_point_is_unusable_if_a_pack_has_not_arrived():
    reader = PackReader()
    for number, data in ((0, "YQ=="), (2, "Yg==")):
        await reader.add({"rollout_id": "p0_g0", "pack": number, "added": [data], "dropped": []})
    assert reader.take("p0_g0", 2) is None
