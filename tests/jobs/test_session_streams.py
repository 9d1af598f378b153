"""A session's events arrive as they do without quiesce, also across a crash (W14.2)."""

import asyncio
import contextlib
import os
import signal
import socket
from pathlib import Path

import pytest

from quiesce import Job, SessionDict, Tool
from tests.jobs.crashing import a_worker, crash
from tests.jobs.model import served, until
from tests.jobs.streaming_tools import count, playing, reads_ticks, ticker
from tests.jobs.support import descendants, python

pytestmark = pytest.mark.sampled(5)

LONG = list(range(1, 15))
# What the tool does, the agent's limits, and what the agent hears.
CASES = {
    "busy": ({"last": LONG[-1], "then": "end", "idle_s": 3}, LONG),
    "closed": ({"last": 2, "then": "wait", "until": 2}, [1, 2]),
    "idle": ({"last": 2, "then": "wait", "idle_s": 3}, [1, 2, "TimeoutError"]),
    "silent": ({"last": 2, "then": "wait", "read_s": 3}, [1, 2, "ReadTimeout"]),
    "empty": ({"last": 0, "then": "wait", "idle_s": 3}, ["TimeoutError"]),
    "broken": ({"last": 2, "then": "raise"}, [1, 2, "RemoteProtocolError"]),
}
TASKS = [{"name": name, **fields} for name, (fields, _) in CASES.items()]
RESULTS = [
    {"reward": 1.0, "heard": heard, "calls": 1, "ticks": fields["last"]}
    for fields, heard in CASES.values()
]
TOOLS = {
    "replay": Tool(ticker),
    "serial": Tool(ticker, parallel_calls=False),
    "codec": Tool(ticker, codec=SessionDict("tests.jobs.streaming_tools:TICKS")),
}


@pytest.fixture
def new_job(model, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)

    def new(folder, tool=TOOLS["replay"]):
        return Job(folder, agent=reads_ticks, model=model.url, tools={"tool": tool})

    return new


def results(groups):
    return [one.result for [one] in groups]


async def test_the_expected_results_are_those_of_plain_python(model, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)
    with served(ticker) as url:
        assert await asyncio.gather(*(reads_ticks(it | {"url": url}) for it in TASKS)) == RESULTS


async def played_through_a_crash(new_job, model, folder, tool, tasks):
    model.holds = lambda _, turn: turn == 1
    async with new_job(folder, tool) as job, playing(job, tasks) as play:
        await until(lambda: len(model.held) == len(tasks) or play.done())
        folder = crash(folder)
    await until(lambda: not model.held)
    model.release()
    async with new_job(folder, tool) as job:
        groups = await job.play(1, tasks)
        assert (job.costs["start_overs"], model.repeated) == (0, set())
    return results(groups)


@pytest.mark.parametrize("tool", TOOLS)
async def test_a_restored_session_has_seen_the_same_close(new_job, model, tmp_path, tool):
    played = await played_through_a_crash(new_job, model, tmp_path / "run", TOOLS[tool], TASKS)
    assert played == RESULTS


async def test_a_close_reaches_a_running_server(new_job, model, tmp_path):
    with served(ticker) as url:
        tool = Tool(url=url, mode="attach")
        played = await played_through_a_crash(new_job, model, tmp_path / "run", tool, TASKS[:-1])
    assert played == RESULTS[:-1]


async def test_a_session_that_its_server_has_lost_is_rebuilt_with_its_close(
    new_job, model, tmp_path
):
    model.holds = lambda _, turn: turn == 1
    async with new_job(tmp_path / "run") as job, playing(job, TASKS) as play:
        await until(lambda: len(model.held) == len(TASKS))
        os.kill(tool_pid(), signal.SIGKILL)
        model.release()
        assert (results(await play), model.repeated) == (RESULTS, set())


# The app would go on after the close, but not before a busy machine has passed that on.
CLOSES = {"name": "closes", "last": 9, "then": "end", "until": 3, "gap_s": 2}
CLOSED = {"reward": 1.0, "heard": [1, 2, 3], "calls": 1, "ticks": 3}


@pytest.mark.parametrize("victim", ["worker", "tool"])
async def test_a_kill_in_mid_stream_costs_no_turn(new_job, model, tmp_path, victim):
    tasks = [it | {"folder": str(tmp_path)} for it in (TASKS[0], TASKS[-1] | {"gap_s": 1}, CLOSES)]
    async with new_job(tmp_path / "run") as job, playing(job, tasks) as play:
        await until(lambda: count(tmp_path, "heard-*-1") == len(tasks))
        os.kill(a_worker() if victim == "worker" else tool_pid(), signal.SIGKILL)
        assert (results(await play), model.repeated) == ([RESULTS[0], RESULTS[-1], CLOSED], set())


async def test_a_weight_update_neither_waits_for_a_stream_nor_delays_its_close(new_job, tmp_path):
    tasks = [it | {"folder": str(tmp_path)} for it in (TASKS[0], CLOSES)]
    async with new_job(tmp_path / "run") as job, playing(job, tasks) as play:
        await until(lambda: count(tmp_path, "heard-*-1") == len(tasks))
        async with job.new_weights(step=0):
            await until(lambda: count(tmp_path, "heard-closes-3"))
            await asyncio.sleep(4)
        assert results(await play) == [RESULTS[0], CLOSED]


async def test_a_rollout_that_runs_again_and_reads_less_gets_a_new_session(
    new_job, model, tmp_path
):
    (tmp_path / "until").write_text("4")
    tasks = [CLOSES | {"until_in": str(tmp_path / "until")}]
    model.holds = lambda _, turn: turn == 1
    async with new_job(tmp_path / "run") as job, playing(job, tasks):
        await until(lambda: model.held)
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    (tmp_path / "until").write_text("3")
    async with new_job(folder) as job:
        assert results(await job.play(1, tasks)) == [CLOSED]


LEFT = {
    "blocks": ({"last": 0, "then": "block", "until": 1}, [1]),
    "silent": ({"last": 0, "then": "block", "read_s": 2}, [1, "ReadTimeout"]),
    "late": ({"last": 9, "then": "wait", "head_s": 2, "read_s": 1, "gap_s": 600}, ["ReadTimeout"]),
    "endless": ({"last": 1e12, "then": "end", "gap_s": 0, "until": 3}, [1, 2, 3]),
}


@pytest.mark.parametrize("name", LEFT)
async def test_an_app_cannot_hold_up_an_agent_that_has_left_its_stream(new_job, tmp_path, name):
    fields, heard = LEFT[name]
    async with new_job(tmp_path / "run") as job:
        [result] = results(await job.play(1, [{"name": name, **fields}]))
    assert result["heard"] == heard


async def test_a_running_server_that_dies_in_mid_stream_is_an_outage(new_job, model, tmp_path):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]

    @contextlib.contextmanager
    def serving():
        with python(
            "-m",
            "uvicorn",
            "tests.jobs.streaming_tools:ticker",
            f"--port={port}",
            cwd=Path(__file__).parents[2],
        ) as server:
            try:
                yield
            finally:
                server.kill()

    tool = Tool(url=f"http://127.0.0.1:{port}")
    tasks = [TASKS[0] | {"folder": str(tmp_path)}]
    async with new_job(tmp_path / "run", tool) as job, contextlib.AsyncExitStack() as stack:
        with serving():
            play = await stack.enter_async_context(playing(job, tasks))
            await until(lambda: count(tmp_path, "heard-*-2"))
        await asyncio.sleep(2)
        with serving():
            assert (results(await play), model.repeated) == ([RESULTS[0]], set())


def tool_pid():
    return next(pid for pid, name in descendants(os.getpid()).items() if "tool" in name)
