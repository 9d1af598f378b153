"""An iterable's tasks are neither repeated nor left out by a restart."""

import json
import threading
import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.jobs.playing.iterable_tasks import IterableLoader
from quiesce.jobs.playing.task_reader import task_list
from quiesce.participants.controller.loader import OtherDataSet
from quiesce.util.errors import BadValue


class Epochs:
    """Its tasks differ in each epoch."""

    def __init__(self, size=3):
        self.size = size
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return ({"n": self.size * self.epoch + number} for number in range(self.size))


class Sampler(Epochs):
    position = 0

    def __iter__(self):
        while self.position < self.size:
            self.position += 1
            yield {"n": self.size * self.epoch + self.position - 1}
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def draw(loader, count=100):
    prompts = [loader.draw() for _ in range(count)]
    return [loader.task(prompt)["n"] for prompt in prompts if prompt is not None]


def restarted(before, tasks, epochs=1, if_other="raise"):
    loader = IterableLoader(tasks, epochs, if_other)
    loader.load_state_dict(json.loads(json.dumps(before.state_dict())))
    loader.digests = before.digests
    return loader


class AdvancesLate(Sampler):
    def __iter__(self):
        while self.position < self.size:
            yield {"n": self.size * self.epoch + self.position}
            self.position += 1
        self.position = 0


class ResetsByEpoch(Sampler):
    def set_epoch(self, epoch):
        self.epoch = epoch
        self.position = 0


class Augments(Sampler):
    def __iter__(self):
        return ({**task, "noise": uuid.uuid4()} for task in super().__iter__())


class Pools(Sampler):
    """A curriculum. Its `epoch` is a level, which the trainer sets."""

    def __init__(self):
        self.epoch = 0
        self.position = [0, 0]

    def __iter__(self):
        while True:
            self.position[self.epoch] += 1
            yield {"n": 10 * self.epoch + self.position[self.epoch]}


def test_a_curriculum_that_yields_in_another_order_after_restarts_repeats_nothing():
    loader = IterableLoader(Pools(), 1, "raise")
    bookmark = loader.bookmark(0)
    drawn = draw(loader, 2)
    for level in (1, 0):
        loader = restarted(loader, pools := Pools())
        loader.go_to(bookmark)
        pools.epoch = level
        drawn += draw(loader, 2)
        bookmark = loader.bookmark(1)
    assert drawn == [1, 2, 11, 12, 3, 4]


@given(
    st.sampled_from([Sampler, AdvancesLate, ResetsByEpoch, Augments]),
    *(st.integers(0, 8), st.integers(0, 8), st.integers(2, 3)),
)
def test_a_sampler_continues_from_any_checkpoint_and_later_snapshot(kind, first, second, epochs):
    before = IterableLoader(kind(), 2, "raise")
    drawn = draw(before, first)
    bookmark = before.bookmark(1)
    drawn += draw(before, second)
    after = restarted(before, kind(), epochs)
    after.go_to(bookmark)
    assert drawn + draw(after) == list(range(3 * epochs))
    assert after.exhausted


@pytest.mark.parametrize("count", range(8))
async def test_an_iterable_without_state_is_read_again_up_to_its_place(count):
    before = IterableLoader(Epochs(), 2, "raise")
    drawn = draw(before, count)
    after = restarted(before, Epochs(), 2)
    await after.read_again()
    assert drawn + draw(after) == list(range(6))


@pytest.mark.parametrize(
    ("numbers", "if_other", "rest"),
    [
        ([7, 1, 2], "raise", None),
        ([0, 7, 2], "raise", None),
        ([0], "raise", None),
        ([0, 1, 7], "raise", [7]),
        ([7, 8, 9], "continue", [9]),
        ([7, 8, 9], "start", [7, 8, 9]),
        ([0, 1, 9], "start", [9]),
    ],
)
async def test_a_restart_notices_another_data_set(numbers, if_other, rest):
    before = IterableLoader(Epochs(), 1, "raise")
    draw(before, 2)
    after = restarted(before, ({"n": number} for number in numbers), if_other=if_other)
    if rest is None:
        with pytest.raises(OtherDataSet, match="if_other"):
            await after.read_again()
    else:
        await after.read_again()
        assert draw(after) == rest


def test_a_task_is_copied_when_it_is_drawn():
    def reusing():
        task = {}
        for task["n"] in range(3):
            yield task

    assert draw(IterableLoader(reusing(), 1, "raise")) == [0, 1, 2]


def test_one_bad_task_is_left_out_but_a_bad_data_set_raises(caplog):
    assert draw(
        IterableLoader(iter([{"n": 0}, {"n": threading.Lock()}, 5, {"n": 3}]), 1, "raise")
    ) == [0, 3]
    assert len(caplog.messages) == 2
    for tasks in ([[{"n": 0}]], [{"n": 0}, *[{"n": threading.Lock()}] * 100]):
        with pytest.raises(BadValue):
            draw(IterableLoader(iter(tasks), 1, "raise"))


def test_endless_epochs_of_nothing_end():
    class Once:
        tasks = iter([{"n": 0}])

        def __iter__(self):
            return self.tasks

    assert draw(IterableLoader(Once(), None, "raise")) == [0]
    with pytest.raises(ValueError, match="any task"):
        draw(IterableLoader(Once(), None, "raise"))


@pytest.mark.parametrize(("tasks", "epochs"), [(iter([]), 2), (iter([]), None), (5, 1)])
def test_what_cannot_be_read_is_refused_at_once(tasks, epochs):
    with pytest.raises(ValueError, match="tasks"):
        IterableLoader(tasks, epochs, "raise")


def test_a_dict_of_columns_is_a_list_of_tasks_but_one_task_is_not():
    assert task_list({"a": [1, 2], "b": ("x", "y")}) == [{"a": 1, "b": "x"}, {"a": 2, "b": "y"}]
    for task in ({"messages": [{}, {}]}, {"a": [1, 2], "b": "xy"}, {"a": [1], "b": [1, 2]}):
        with pytest.raises(ValueError, match="list of one or more dicts"):
            task_list(task)
