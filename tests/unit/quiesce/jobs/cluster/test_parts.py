"""Work that a job on a cluster keeps out of the pause and out of the seal."""

import pytest

from quiesce import Aborted, Config, Engine, FolderStore, Participant, Saved
from quiesce.fsm.ports.store import FileEntry
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.plane import CAPTURE


class Gym(Participant):
    """A fake Gym that names its rows after the release, and changes the data plane on resume."""

    name = "gym"

    def __init__(self, plane, error=None, files=()):
        self.plane, self.error, self.files = plane, error, files

    async def commit(self, attempt):
        async def check():
            if self.error:
                raise self.error
            return {"_rows": {"p0": ("before",), "p1": ("after",)}}

        await self.plane.put("before", {"value": 1})
        attempt.note(self.files)
        return await attempt.after_release(check)

    async def pause(self, _):
        pass

    async def resume(self, _):
        await self.plane.clear(CAPTURE, ["before"])
        await self.plane.put("after", {"value": 2})


async def save(store, release_at="cut", **options):
    plane = LogDataPlane(store.root)
    parts = [Gym(plane, **options), LogPart(plane)]
    engine = Engine(Config(release_at=release_at), store, parts)
    try:
        return await engine.save()
    finally:
        await engine.close()
        await plane.close()


@pytest.mark.parametrize("release_at", ["cut", "publish"])
async def test_the_rows_are_saved_and_checked_as_they_were_at_the_cut(release_at, tmp_path):
    saved = await save(FolderStore(tmp_path), release_at)
    assert saved.left_out.keys() == {"p1"}
    files = (tmp_path / saved.snapshot).rglob("*.jsonl")
    text = "".join(file.read_text() for file in files)
    assert ("before" in text, "after" in text) == (True, False)


async def test_a_failure_after_the_release_aborts_the_save(tmp_path):
    assert isinstance(await save(FolderStore(tmp_path), error=OSError("no room")), Aborted)
    assert not [*tmp_path.glob("snapshot_*"), *tmp_path.glob("tmp_*")]


@pytest.mark.parametrize(("part", "outcome"), [("gym", Saved), ("other", Aborted)])
async def test_only_a_reported_part_is_sealed_without_checking_its_files(part, outcome, tmp_path):
    store = FolderStore(tmp_path)
    store.reported_parts = frozenset({part})
    assert isinstance(await save(store, files=[FileEntry("gym/remote", 1, "0" * 64)]), outcome)
