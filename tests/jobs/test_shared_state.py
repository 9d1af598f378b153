"""Shared state is only in snapshots, so the rollouts that have used it since go back (F14.12)."""

from functools import partial

import pytest

import quiesce
from quiesce.monitoring.restarts import read_restarts
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.rollouts import read
from tests.jobs import agents, shared_agents
from tests.jobs.crashing import RESULTS, TASKS, continued, crash, job_in, playing, results
from tests.jobs.model import until
from tests.jobs.shared_agents import Paused

# All take their first turn before the snapshot, and are in their fourth at the crash, or finished.
TICKET_TASKS = [
    {"name": "takes two", "turns": 4, "takes": [0, 2]},
    {"name": "takes none since", "turns": 4, "takes": [0]},
    {"name": "finishes with one", "turns": 3, "takes": [1]},
    {"name": "finishes without", "turns": 3, "takes": []},
]


def settings(model, **other_tools):
    tool = quiesce.Tool(shared_agents.app, codec=shared_agents.codec, isolation="shared")
    return {
        "agent": partial(shared_agents.take_tickets, model=f"{model.url}/v1"),
        "tools": {shared_agents.TICKETS: tool, **other_tools},
        "group_size": 1,
    }


async def crashed_after_a_snapshot(model, folder, more, before_crash=None):
    job = job_in(folder, model, **more)
    async with job, playing(job, model, holds=lambda _, turn: turn >= 1, tasks=TICKET_TASKS):
        assert isinstance(await job.save(), quiesce.Saved)
        model.holds = lambda _, turn: turn == 3
        await until(lambda: [turn for _, turn in model.held.copy()] == [3, 3])
        await until(lambda: sum(it.finished for it in read(folder)) == 2)
        await job._running.source.rl.flush_log()
        if before_crash is not None:
            await before_crash(job)
        return crash(folder)


async def assert_each_ticket_is_given_once(folder, model, more):
    groups = await continued(folder, model, tasks=TICKET_TASKS, **more)
    tickets = [rollout.result["tickets"] for [rollout] in groups]
    assert list(map(len, tickets)) == [2, 1, 1, 0]
    assert sorted(ticket for own in tickets for ticket in own) == [1, 2, 3, 4]
    assert [rollout.turns for [rollout] in groups] == [4, 4, 3, 3]


async def test_only_the_rollouts_that_have_used_shared_state_go_back(model, tmp_path):
    more = settings(model)
    folder = await crashed_after_a_snapshot(model, tmp_path / "run", more)
    await assert_each_ticket_is_given_once(folder, model, more)
    assert model.repeated == {("finishes with one", 2)}
    [restart] = read_restarts(folder)
    assert [(it.turns_kept, it.calls_repeated, bool(it.reason)) for it in restart.rollouts] == [
        (3, 1, True),
        (3, 1, False),
        (2, 1, True),
        (3, 0, False),
    ]


async def test_shared_state_comes_back_if_its_only_user_has_finished_since(model, tmp_path):
    more = settings(model)
    tasks = [
        {"name": "early", "turns": 2, "takes": [0]},
        {"name": "late", "turns": 3, "takes": [2]},
    ]
    job = job_in(tmp_path / "run", model, config={"snapshot_attempt_interval_s": 600}, **more)
    async with job, playing(job, model, holds=lambda _, turn: turn >= 1, held=2, tasks=tasks):
        await job.save()
        model.holds = lambda _, turn: turn == 2
        await until(lambda: any(it.finished for it in read(tmp_path / "run")))
        await job._running.source.rl.flush_log()
        folder = crash(tmp_path / "run")
    groups = await continued(folder, model, tasks=tasks, **more)
    assert [rollout.result["tickets"] for [rollout] in groups] == [[1], [2]]
    assert ("early", 1) not in model.repeated


async def test_the_sessions_of_a_save_that_aborts_are_not_restored(model, tmp_path, monkeypatch):
    async def fail(*_):
        raise OSError("The disk is busy.")

    async def abort_a_save(job):
        with monkeypatch.context() as patch:
            patch.setattr(LogPart, "cut", fail)
            assert isinstance(await job.save(), quiesce.Aborted)

    more = settings(model)
    folder = await crashed_after_a_snapshot(model, tmp_path / "run", more, abort_a_save)
    await assert_each_ticket_is_given_once(folder, model, more)


async def test_all_rollouts_go_back_if_a_judge_may_have_passed_it_on(model, tmp_path):
    more = settings(model, judge=quiesce.Tool(agents.counter, mode="stateless"))
    folder = await crashed_after_a_snapshot(model, tmp_path / "run", more)
    await assert_each_ticket_is_given_once(folder, model, more)
    assert ("finishes with one", 2) in model.repeated


class Called(quiesce.Participant):
    name = "called"
    called_by = frozenset({"gym"})


@pytest.mark.parametrize("state", [Paused, Called, "agent"])
async def test_all_rollouts_return_to_the_snapshot_if_any_may_have_changed_it(
    model, tmp_path, state
):
    more = {"agent_options": {"isolation": "shared"}}
    if callable(state):
        more = {"participants": [state()]}
    job = job_in(tmp_path / "run", model, **more)
    async with job, playing(job, model, holds=lambda _, turn: turn >= 1):
        await job.save()
        model.holds = lambda _, turn: turn == 2
        await until(lambda: [turn for _, turn in model.held.copy()] == [2] * 4)
        folder = crash(tmp_path / "run")
    (folder / "status.json").unlink(missing_ok=True)
    await until(lambda: not model.held)
    model.release()
    async with job_in(folder, model, **more) as job:
        assert results(await job.play(1, TASKS)) == RESULTS
        assert job.costs["turns_redone"] == 4
    assert [turn for _, turn in model.repeated] == [1] * 4
