"""A saved loader position identifies the data set that it belongs to."""

from __future__ import annotations

import math
import uuid

import numpy as np
import pytest

from quiesce.fsm.ports.outcome import Saved, SnapshotRejected
from quiesce.participants.controller.loader import (
    SAMPLE_ROWS,
    ListLoader,
    ListPosition,
    column_digests,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.storage.memory.store import MemoryDisk
from tests.controller_support import play, send_all
from tests.unit.participants.controller.support import ControllerProcess, rollout_pump, started

ROWS = [{"id": n, "question": f"first {n}"} for n in range(10)]
OTHER = {
    "other prompts": [row | {"question": "second"} for row in ROWS],
    "another order": ROWS[::-1],
    "the last one": [*ROWS[:-1], ROWS[0]],
    "other columns": [{"id": n, "problem": "second"} for n in range(10)],
}
SAME = {
    "other types": np.array([row | {"id": np.int32(row["id"])} for row in ROWS]),
    "keys in another order": [dict(reversed(row.items())) for row in ROWS],
    "a column more": [row | {"level": 1} for row in ROWS],
    "a column less": [{"question": row["question"]} for row in ROWS],
}


class Lazy:
    """A data set of a billion rows, some of whose values differ on every read."""

    reads = 0

    def __len__(self):
        return 10**9

    def __getitem__(self, index):
        self.reads += 1
        return {"n": index, "uid": uuid.uuid4().hex, "image": object(), "hint": math.nan}


def next_after_one(before: ListLoader, after: ListLoader) -> int | None:
    before.draw()
    after.load_state_dict(before.state_dict())
    return after.draw()


@pytest.mark.parametrize("kind", OTHER)
def test_another_data_set_of_the_same_length_is_refused(kind):
    with pytest.raises(ValueError, match=r"another data set .*'question'.*if_other="):
        next_after_one(ListLoader(ROWS), ListLoader(OTHER[kind]))


@pytest.mark.parametrize("kind", SAME)
def test_the_same_prompts_in_another_form_are_accepted(kind):
    assert next_after_one(ListLoader(ROWS), ListLoader(SAME[kind])) == 1


def test_a_lazy_data_set_is_identified_by_the_stable_columns_of_a_few_rows():
    rows = Lazy()
    assert next_after_one(ListLoader(Lazy()), ListLoader(rows)) == 1
    assert rows.reads == 2 * SAMPLE_ROWS


def test_digests_are_the_same_in_every_process_and_release():
    rows = [{"n": [n, 0.5, "é", {"a", "b"}]} for n in range(1_000)]
    assert column_digests(rows)["n"].startswith("9c7bd45eb6e98cb3")


def test_an_unreadable_row_falls_back_to_comparing_lengths(caplog):
    assert next_after_one(ListLoader(ROWS), ListLoader(dict(enumerate(ROWS, 1)))) == 1
    assert "only by its length" in caplog.text


def test_a_named_data_set_is_identified_without_reading_its_rows():
    rows = Lazy()
    assert next_after_one(ListLoader(rows, name="v1"), ListLoader(rows, name="v1")) == 1
    with pytest.raises(ValueError, match="its name was 'v1', and is 'v2'"):
        next_after_one(ListLoader(rows, name="v1"), ListLoader(rows, name="v2"))
    assert rows.reads == 0


def test_a_data_set_named_after_the_save_is_identified_by_its_rows():
    assert next_after_one(ListLoader(ROWS), ListLoader(ROWS, name="v1")) == 1
    with pytest.raises(ValueError, match="another data set"):
        next_after_one(ListLoader(ROWS), ListLoader(ROWS[::-1], name="v1"))


def test_a_position_without_a_data_set_identity_is_accepted_and_gains_one():
    state = {"length": 10, "drawn": 3, "epoch": 0, "next": 3, "ended": False, "spare": []}
    loader = ListLoader(ROWS)
    loader.load_state_dict(state)
    assert loader.state_dict() == ListLoader(ROWS).state_dict() | state
    assert all(map(ListPosition.matches, (state, loader.state_dict())))


def test_if_other_continue_keeps_the_position_only_for_a_list_of_the_same_length():
    edited = OTHER["the last one"]
    assert next_after_one(ListLoader(ROWS), ListLoader(edited, if_other="continue")) == 1
    with pytest.raises(ValueError, match="this list has 9"):
        next_after_one(ListLoader(ROWS), ListLoader(edited[1:], if_other="continue"))


def test_an_exhausted_loader_continues_when_restored_with_more_epochs():
    assert next_after_one(ListLoader(ROWS[:1]), ListLoader(ROWS[:1], epochs=2)) == 0


@pytest.mark.parametrize("option", ["name", "if_other"])
def test_the_error_for_an_invalid_option_names_it(option):
    with pytest.raises(ValueError, match=option):
        ListLoader(ROWS, **{option: 1})


@pytest.fixture
async def disk() -> MemoryDisk:
    """Return a disk whose snapshot has one finished group and one half-finished group."""
    disk = MemoryDisk()
    job = await started(disk)
    await job.rl.draw()
    await job.rl.draw()
    for request in (await send_all(job.world))[:3]:
        await play(job.world, request)
    await job.gym.turn("p1_g1")
    assert isinstance(await job.engine.save(), Saved)
    job.store.crash()
    return disk


def with_other_data(disk: MemoryDisk, **options: str) -> ControllerProcess:
    job = ControllerProcess(disk)
    job.rl.loader = ListLoader(ROWS[:4], **options)
    return job


async def test_a_refused_restore_suggests_if_other_and_loses_nothing(disk):
    job = with_other_data(disk)
    with pytest.raises(SnapshotRejected, match='if_other="start"') as refusal:
        await job.engine.restore(if_bad="older", if_none="start")
    assert "if_bad" not in str(refusal.value)
    job.store.crash()
    assert (await started(disk)).rl.open_groups == 2


async def test_if_other_start_begins_a_new_data_set_at_its_first_prompt_only_once(disk):
    job = with_other_data(disk, if_other="start")
    await job.engine.restore()
    assert job.rl.ledger.totals.dropped == {"other_prompts": 2}
    assert job.gym.runs == await job.rl.plane.keys(TRAIN) == await job.rl.plane.keys(CAPTURE) == {}
    job.gym.auto = True
    await rollout_pump(job.world, max_open_groups=9).run()
    assert [request.task["id"] for request in job.gym.asked] == [0, 0, 1, 1, 2, 2, 3, 3]
    assert isinstance(await job.engine.save(), Saved)
    job.store.crash()
    job = with_other_data(disk, if_other="start")
    await job.engine.restore()
    assert (job.rl.loader.exhausted, job.rl.conservation()["buffered"]) == (True, 4)
