"""Which lines of a killed job's log continue a snapshot (F14)."""

import msgspec
import pytest

from quiesce.participants.data_plane.log_lines import JOURNAL, head_of, json_line
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.log_tail import LedgerChange, SavedTail
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.storage.parts.shared_log import LogWriter, id_of, key_of_log

KEY = b"a key"


def change(number, *, incarnation=1, step=0, published=1):
    return LedgerChange(number, incarnation, step, published, msgspec.Raw(b"%d" % number)).line()


def journal(key):
    return json_line(JOURNAL, key, b"{}")


@pytest.fixture(params=[None, KEY], ids=["unsigned", "signed"])
async def plane(tmp_path, request):
    """Every line fills a segment."""
    plane = LogDataPlane(tmp_path, segment_bytes=64, root_key=request.param)
    yield plane
    await plane.close()


async def write(plane, *lines):
    for line in lines:
        await plane.append([line])
    await plane.catch_up()


def cut(plane, number):
    plane.tail.cut_change = number
    return plane.tail.cut(plane.end, plane.index.live_bytes, ())


def read(plane, start, key=None):
    folder = plane.writer.folder
    tail = SavedTail(
        folder, start, incarnation=1, checkpoint_step=0, root_key=key or plane.root_key
    )
    return tail.changes, [head_of(content).summary.key for _, content in tail.lines()]


async def test_a_tail_has_the_lines_and_changes_after_its_cut(plane):
    await write(plane, journal("before"))
    start = cut(plane, 1)
    await write(plane, change(1), journal("a"), change(2), change(2), journal("b"), change(3))
    assert read(plane, start) == ([2, 3], ["a", "b"])


@pytest.mark.parametrize("last", [change(4), change(3, step=1)], ids=["gap", "checkpoint"])
async def test_a_tail_ends_before_a_change_that_does_not_continue_the_snapshot(plane, last):
    start = cut(plane, 1)
    await write(plane, change(2), journal("a"), last, journal("b"), change(3))
    assert read(plane, start) == ([2], ["a"])


@pytest.mark.parametrize(
    "last", [change(4, published=3), change(4, incarnation=2)], ids=["save", "restore"]
)
async def test_a_snapshot_has_no_tail_once_the_job_has_left_it_behind(plane, last):
    start = cut(plane, 1)
    await write(plane, journal("a"), change(2), change(3, step=1), last)
    assert read(plane, start) == ([], [])


async def test_a_tail_is_empty_if_its_first_line_is_not_where_the_snapshot_saw_it(plane):
    await write(plane, journal("x"))
    start = cut(plane, 1)
    await write(plane, journal("a"))
    position = msgspec.structs.replace(start.position, line_id="0" * 32)
    assert read(plane, msgspec.structs.replace(start, position=position)) == ([], [])


async def test_a_session_retains_only_the_lines_that_its_last_one_builds_on(plane):
    old_state, state = (json_line(JOURNAL, "session", b"%d" % number) for number in range(2))
    more = json_line(JOURNAL, "session", b"2", [id_of(state)])
    await write(plane, old_state, state, more)
    assert [*plane.index.live] == [id_of(state), id_of(more)]


async def test_dead_segments_stay_until_a_later_snapshot_is_published(plane):
    start = cut(plane, 1)
    for key in "abc":
        await plane.put(f"{key}/call-1", {"token_ids": [1]})
        await plane.clear(CAPTURE, [f"{key}/call-1"])
    later = cut(plane, 1)
    await write(plane, journal("d"))
    assert read(plane, start) == ([], ["a/call-1", "b/call-1", "c/call-1", "d"])
    plane.tail.release_before_cut()
    await plane.catch_up()
    assert read(plane, start) == ([], [])
    assert read(plane, later) == ([], ["d"])


FORGERS = {
    "no key": lambda _: b"",
    "another key": lambda name: key_of_log(b"another key", name),
    "another log's key": lambda _: key_of_log(KEY, "abc"),
}


@pytest.mark.parametrize("forger", FORGERS)
@pytest.mark.parametrize("segment_bytes", [64, 1 << 20])
async def test_a_forged_line_is_never_indexed_and_ends_the_tail(tmp_path, forger, segment_bytes):
    plane = LogDataPlane(tmp_path, segment_bytes, root_key=KEY)
    ours = plane.writer
    theirs = LogWriter(ours.folder, ours.name, segment_bytes, FORGERS[forger](ours.name))
    start = cut(plane, 1)
    await write(plane, journal("a"))
    theirs.append([journal("forged")])
    await write(plane, journal("b"))
    assert [*plane.index.rows[JOURNAL]] == ["a", "b"]
    assert read(plane, start) == ([], ["a"])
    theirs.close()
    await plane.close()


async def test_a_tail_needs_the_key_that_has_signed_it(plane):
    start = cut(plane, 1)
    await write(plane, journal("a"))
    assert read(plane, start, b"a new key") == ([], [])
    assert read(plane, start, b' "a key"') == ([], ["a"] if plane.root_key else [])
