"""A stateless tool's events arrive as they do without quiesce, also across a crash (W14.1)."""

import asyncio
import contextlib
import os
import signal

import pytest

from quiesce import Job, Tool
from tests.jobs.crashing import crash
from tests.jobs.model import served, until
from tests.jobs.streaming_agents import CLIENTS, reads_stream
from tests.jobs.streaming_tools import count, follower, playing, reads_log, stalling

LONG = "a b c d e f g h i j k l"
# What the tool sends, the agent's limits, and what the agent hears.
CASES = {
    "busy": (f"{LONG} end", {"idle_s": 2}, LONG),
    "endless": ("a marker b", {}, "a marker"),
    "idle": ("a b", {"idle_s": 2}, "a b"),
    "silent": ("a b", {"read_s": 2}, "a b"),
    "empty": ("", {"idle_s": 2}, ""),
}


@pytest.fixture
def new_job(model, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)

    def new(folder, url=None, **more):
        tools = {"tool": Tool(None if url else follower, url=url, mode="stateless")}
        return Job(folder, agent=reads_log, model=model.url, tools=tools, **more)

    return new


def task_in(folder, *logs, **fields):
    folder.mkdir(parents=True)
    for member, log in enumerate(logs):
        (folder / f"log-{member}").write_text(log)
    return {"folder": str(folder), **fields}


def tasks_in(folder, **fields):
    return [task_in(folder / name, log, **it, **fields) for name, (log, it, _) in CASES.items()]


def heard(groups):
    return [one.result["heard"] for group in groups for one in group]


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_an_agent_hears_what_it_hears_without_quiesce(new_job, tmp_path, is_forwarded):
    with served(follower) as url:
        plain = await asyncio.gather(*map(reads_log, tasks_in(tmp_path / "plain", url=url)))
        async with new_job(tmp_path / "run", url if is_forwarded else None) as job:
            groups = await job.play(1, tasks_in(tmp_path / "tasks"))
            await until(lambda: count(tmp_path / "tasks", "ended-*") == len(CASES))
    assert heard(groups) == [it["heard"] for it in plain] == [it[2] for it in CASES.values()]
    assert count(tmp_path / "tasks", "opened-*") == len(CASES)


@pytest.mark.parametrize("runs_again", [False, True])
async def test_a_stream_that_is_over_is_not_requested_again(new_job, model, tmp_path, runs_again):
    tasks = tasks_in(tmp_path / "tasks", runs_again=runs_again)
    model.holds = lambda _, turn: turn == 1
    async with new_job(tmp_path / "run") as job, playing(job, tasks):
        await until(lambda: len(model.held) == len(tasks))
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with new_job(folder) as job:
        assert heard(await job.play(1, tasks)) == [it[2] for it in CASES.values()]
    assert (count(tmp_path / "tasks", "call-*"), model.repeated) == (len(tasks), set())


async def test_a_crash_in_mid_stream_repeats_only_that_call(new_job, model, tmp_path):
    tasks = [task_in(tmp_path / "task", "a", "a")]
    async with new_job(tmp_path / "run", group_size=2) as job, playing(job, tasks):
        await until(lambda: count(tmp_path, "heard-*") == 2)
        folder = crash(tmp_path / "run")
    for member in "01":
        (tmp_path / "task" / f"log-{member}").write_text("b marker")
    async with new_job(folder, group_size=2) as job:
        assert heard(await job.play(1, tasks)) == ["b marker"] * 2
        assert (job.costs["start_overs"], model.repeated) == (0, set())


async def test_a_stream_that_breaks_is_replaced_and_earlier_turns_are_kept(
    new_job, model, tmp_path
):
    async with new_job(tmp_path / "run") as job:
        groups = await job.play(1, [task_in(tmp_path / "task", "a break marker")])
    assert (heard(groups), model.repeated) == (["a break marker"], set())


async def test_turns_beside_an_open_stream_follow_its_events_after_a_crash(
    new_job, model, tmp_path
):
    tasks = [task_in(tmp_path / "task", "a b", comments=True)]
    model.holds = lambda prompt, _: prompt.endswith(": b")
    async with new_job(tmp_path / "run") as job, playing(job, tasks):
        await until(lambda: model.held)
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    (tmp_path / "task" / "log-0").write_text("a c marker")
    async with new_job(folder) as job:
        [[one]] = await job.play(1, tasks)
    assert (one.result["heard"], one.turns, model.repeated) == ("a c marker", 5, set())


async def test_a_weight_update_does_not_wait_for_a_stream_or_end_it(new_job, tmp_path):
    tasks = [task_in(tmp_path / "task", f"{LONG} marker", idle_s=2, read_s=2)]
    async with new_job(tmp_path / "run") as job, playing(job, tasks) as play:
        await until(lambda: count(tmp_path, "heard-*"))
        async with job.new_weights(step=0):
            await asyncio.sleep(3)
        assert heard(await play) == [f"{LONG} marker"]


async def test_each_client_can_close_an_endless_stream(model, tmp_path):
    with served(stalling) as url:
        tasks = [{"client": it, "url": url, "prompt": "go", "until": "a"} for it in CLIENTS]
        tools = {url: Tool(mode="stateless")}
        async with Job(tmp_path, agent=reads_stream, model=model.url, tools=tools) as job:
            groups = await job.play(1, tasks)
    assert [one.reward for [one] in groups] == [1.0] * len(tasks)


async def test_a_group_starts_over_if_a_member_gives_up_a_stream_that_it_repeats_alone(
    new_job, model, tmp_path
):
    tasks = [task_in(tmp_path / "task", "a", "a", idle_s=4)]
    model.holds = lambda _, turn: turn == 1
    async with new_job(tmp_path / "run", group_size=2) as job, playing(job, tasks):
        await until(lambda: count(tmp_path, "heard-*") == 2)
        (tmp_path / "task" / "log-0").write_text("a marker")
        await until(lambda: model.held)
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    async with new_job(folder, group_size=2) as job, playing(job, tasks) as play:
        # Like a judge, the tool answers one member only if the other calls too.
        await until(lambda: count(tmp_path, "call-0-*") == 2 or play.done())
        (tmp_path / "task" / "log-1").write_text("a marker")
        assert heard(await play) == ["a marker"] * 2


async def test_a_tool_that_dies_in_mid_stream_costs_no_turn(new_job, model, tmp_path):
    tasks = [task_in(tmp_path / "task", "a", "a")]
    async with new_job(tmp_path / "run", group_size=2) as job, playing(job, tasks) as play:
        await until(lambda: count(tmp_path, "heard-*") == 2)
        os.kill(tool_pid(tmp_path), signal.SIGKILL)
        for member in "01":
            (tmp_path / "task" / f"log-{member}").write_text("b marker")
        assert (heard(await play), model.repeated) == (["b marker"] * 2, set())


async def test_a_limit_that_expires_because_the_tool_hangs_does_not_count(new_job, tmp_path):
    tasks = [task_in(tmp_path / "task", "a", idle_s=6)]
    async with new_job(tmp_path / "run") as job, playing(job, tasks) as play:
        await until(lambda: count(tmp_path, "heard-*"))
        os.kill(pid := tool_pid(tmp_path), signal.SIGSTOP)
        try:
            (tmp_path / "task" / "log-0").write_text("a marker")
            await asyncio.sleep(18)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
        assert heard(await play) == ["a marker"]


def tool_pid(folder):
    return int(next(folder.rglob("call-*")).read_text())
