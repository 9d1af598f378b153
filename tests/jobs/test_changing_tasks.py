"""A group plays one prompt, however its task changes meanwhile."""

import asyncio
import itertools

import numpy as np
from starlette.responses import JSONResponse

from quiesce import Job
from tests.jobs.model import until
from tests.jobs.support import expected, options


class ChangingRow:
    """A data set of one row, which differs each time that it is read."""

    def __init__(self):
        self._reads = itertools.count()

    def __len__(self):
        return 1

    def __getitem__(self, index):
        return {"name": f"read{next(self._reads)}", "ids": np.arange(2)}


def assert_played_its_task(group):
    task = group[0].task
    assert [rollout.result for rollout in group] == [expected(task, n) for n in range(2)]
    assert group[1].task["name"] == task["name"]
    assert task["ids"].tolist() == [0, 1]


async def test_a_streamed_group_keeps_its_task_through_a_restart_and_a_retry(model, tmp_path):
    given = options(model.url, tasks=ChangingRow(), epochs=3, concurrency=1, on_error="retry")
    # The first group finishes, the second has one rollout in flight, and the third has none.
    model.holds = lambda prompt, turn: len(model.calls) == 7
    async with Job(tmp_path, **given) as job:
        playing = asyncio.ensure_future(anext(job.stream(3)))
        await until(lambda: model.held)
        playing.cancel()
    await until(lambda: not model.held)
    model.release()
    refusals = [JSONResponse({"error": {"message": "The prompt is too long."}}, 413)]
    model.refuse = lambda request: len(model.calls) == 9 and refusals and refusals.pop()
    async with Job(tmp_path, **given) as job:
        groups = await anext(job.stream(3))
        assert job.costs["start_overs"] == 1
        assert not job._check_running().source.rl.state().records["tasks"]
    async with Job(tmp_path, **given) as job:
        groups += await anext(job.stream(3))
    for group in groups:
        assert group[0].row.keys() == group[1].row.keys()
        assert_played_its_task(group)
    assert len({group[0].task["name"] for group in groups}) == 3
    assert len(model.calls) == model.calls.total() == 18


async def test_editing_a_task_changes_no_group_of_play_or_evaluate(model, tmp_path):
    async with Job(tmp_path, **options(model.url, concurrency=1)) as job:
        for play in (
            lambda tasks: job.play(1, tasks),
            lambda tasks: job.evaluate(tasks, samples=2),
        ):
            task = {"name": ["easy"], "ids": np.arange(2)}
            model.refuse = lambda request, task=task: task["name"].append("harder")
            [group] = await play([task])
            assert group[0].task["name"] == ["easy"]
            assert_played_its_task(group)
