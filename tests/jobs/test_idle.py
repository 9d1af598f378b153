"""A job whose rollouts all wait writes nothing, and saves again when one moves."""

import asyncio

import pytest

from quiesce import Job, Participant, Saved, Skipped, SkipReason
from tests.jobs.support import expected, options, saved_turns, tasks_of, turns_saved_at_rest

UNCHANGED = Skipped(SkipReason.NOTHING_CHANGED)


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def stamps(root):
    return {path: path.stat().st_mtime_ns for path in root.glob("[!.t]*")}  # without the trash


async def test_periodic_saves_are_skipped_only_while_all_rollouts_wait(tmp_path, model):
    outcomes = []

    async def until_idle():
        outcomes.clear()
        await until(lambda: outcomes[-3:] == [UNCHANGED] * 3)

    async with Job(tmp_path, **options(model.url)) as job:
        job.engine.listen(outcomes.append)
        (task,) = tasks_of(1, count=1)
        playing = asyncio.create_task(job.play(1, [task]))
        for turns in (1, 2):
            model.holds = lambda _, turn, turns=turns: turn >= turns
            await until(lambda turns=turns: sum(at == turns for _, at in model.held.copy()) == 2)
            await until_idle()
            assert saved_turns(tmp_path) == [turns, turns]
        await until(lambda: turns_saved_at_rest(tmp_path) == 4)
        before = None
        while before != (before := stamps(tmp_path)):  # The status gets the last turn a bit later.
            await until_idle()
        assert isinstance(await job.save(), Saved)
        model.release()
        (group,) = await playing
    assert [rollout.result for rollout in group] == [expected(task, 0), expected(task, 1)]


@pytest.mark.parametrize("callers", [(), ("gym",)])
async def test_another_participant_is_saved_while_rollouts_wait(tmp_path, model, callers):
    class Own(Participant):
        name = "own"
        called_by = frozenset(callers)

    outcomes = []
    model.holds = lambda *_: True
    async with Job(tmp_path, **options(model.url, participants=[Own()])) as job:
        playing = asyncio.create_task(job.play(1, tasks_of(1, count=1)))
        await until(lambda: len(model.held) == 2)
        job.engine.listen(outcomes.append)
        await until(lambda: len(outcomes) >= 4)
        assert UNCHANGED not in outcomes
        model.release()
        await playing
