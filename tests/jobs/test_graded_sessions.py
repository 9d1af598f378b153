"""No reward comes from a session that has ended."""

import asyncio
from functools import partial

import pytest

import quiesce
from tests.jobs import graded_sessions as agents
from tests.jobs.model import served, until
from tests.jobs.run_folder import Folder

KINDS = ["step", "object", "tool", "no_grader"]
RIGHT = dict.fromkeys(KINDS, 1)


@pytest.fixture
def tasks(model):
    with served(agents.app) as service, served(agents.app) as tool:
        urls = {"model": f"{model.url}/v1/chat/completions", "service": service, "tool": tool}
        yield [{"kind": kind, **urls} for kind in KINDS]


@pytest.fixture
def new_job(model, tasks, tmp_path):
    tools = {"shop": quiesce.Tool(url=tasks[0]["tool"], mode="attach")}
    return partial(quiesce.Job, tmp_path, agent=agents.agent, model=model.url, tools=tools)


async def play(job, tasks):
    async with job:
        groups = await job.play(1, tasks)
    return {one.task["kind"]: one.reward for [one] in groups}


async def interrupt(job, tasks, model, at=None):
    model.holds = lambda prompt, turn: at in (None, prompt)
    async with job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: len(model.held) == len(tasks))
        playing.cancel()
    await until(lambda: not model.held)
    model.release()


async def test_a_session_that_expired_before_its_grader_is_replaced(model, new_job, tasks):
    attached = tasks[0] | {"kind": "attached"}  # It finds its session again before its grader.
    await interrupt(new_job(), [*tasks, attached], model)
    agents.sessions -= {name for name in agents.sessions if not name.startswith("attached")}
    assert await play(new_job(), [*tasks, attached]) == RIGHT | {"attached": 1}


@pytest.mark.parametrize("library", ["httpx", "blocking httpx", "aiohttp", "urllib3"])
async def test_waiting_for_a_shared_connection_changes_no_reward(model, new_job, tasks, library):
    sharing = partial(new_job, agent=agents.shares_client)
    tasks = [task | {"library": library} for task in tasks]
    await interrupt(sharing(), tasks, model)
    assert await play(sharing(), tasks) == RIGHT


async def test_an_expired_session_is_not_scored_after_a_close_and_another_crash(
    model, new_job, tasks
):
    closing = partial(new_job, agent=agents.grades_and_closes)
    await interrupt(closing(), tasks[:1], model)
    agents.sessions.clear()
    await interrupt(closing(), tasks[:1], model, at="last")
    assert await play(closing(), tasks[:1]) == {"step": 1}


async def test_a_session_that_never_answers_is_replaced(model, new_job, tasks):
    silent = [tasks[0] | {"kind": "silent"}]
    await interrupt(new_job(), silent, model)
    assert await play(new_job(), silent) == {"silent": 1}


async def test_a_rollout_that_starts_over_may_find_its_old_session(new_job, tasks):
    retried = [task | {"fails_once": True} for task in tasks if task["kind"] in ("object", "tool")]
    async with new_job(workers=1, on_error="retry") as job:
        groups = await job.play(1, [*retried, tasks[-1]])
    assert [one.repeated_effects for [one] in groups] == [True, True, False]


async def test_a_rescoring_takes_no_reward_from_an_ended_session(new_job, tasks):
    assert await play(new_job(), tasks) == RIGHT
    agents.sessions.clear()
    assert await play(new_job(rescore=True), tasks) == RIGHT


def test_the_rescoring_of_a_task_file_takes_none_either(model, tasks, tmp_path):
    folder = Folder(tmp_path, model)
    folder.write(tasks[:1])
    agent = "--agent", f"{agents.__name__}:agent"
    for flags in (), ("--rescore",):
        agents.sessions.clear()
        code, _, err = folder.run(*flags, agent=agent)
        assert code == 0, err
    assert {(row["reward"], row["marks"]) for row in folder.results()} == {(1, "")}
