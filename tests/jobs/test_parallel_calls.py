"""A rollout's calls to a tool may overlap, and are then never repeated one by one (W97)."""

import asyncio
import json
import os
import signal

import pytest
from starlette.responses import JSONResponse

from quiesce import Refused
from quiesce.servers.http.listening import serving
from tests.jobs import parallel_shell as shell
from tests.jobs.model import until, wait_until
from tests.jobs.parallel_shell import AFTER, AMID, BEFORE, HISTORY, ONE_OPEN
from tests.jobs.run_folder import Folder
from tests.jobs.support import descendants, finish, python, wait_until_gone

CALLS = [word for word in HISTORY.split() if word != "exit"]


@pytest.fixture
async def tool(kind):
    if kind != "url":
        yield kind
        return
    async with serving(shell.app, 0) as url:
        yield url
        for typed in shell.inputs.values():  # Commands of lost sessions are still waiting.
            typed.put_nowait("end")
    shell.inputs.clear()


def hold_at(model, at):
    model.holds = lambda prompt, turn: turn == at


def is_at(model, at):
    return ("look", at) in model.held


def play(job, folder, **task):
    return asyncio.create_task(job.play(1, [{"log": str(folder / "log"), **task}]))


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("hold", "drain"), [("save", "none"), ("save", "calls"), ("update", "none")]
)
@pytest.mark.parametrize("kind", ["replay", "codec", "url"])
async def test_no_hold_waits_for_a_call_that_needs_another(model, tmp_path, tool, hold, drain):
    async def update():
        async with job.new_weights(step=0):
            pass

    hold_at(model, ONE_OPEN)
    async with shell.job_in(tmp_path, model.url, tool, drain=drain) as job:
        playing = play(job, tmp_path)
        await until(lambda: is_at(model, ONE_OPEN))
        holding = asyncio.create_task(job.save() if hold == "save" else update())
        await asyncio.wait([holding], timeout=1)  # It may wait for the model.
        model.release()
        await holding
        [[rollout]] = await playing
    assert (rollout.result["history"], rollout.ran_again) == (HISTORY, False)
    assert (tmp_path / "log").read_text().split() == CALLS


@pytest.mark.sampled(3)
@pytest.mark.parametrize("turn", [BEFORE, ONE_OPEN, AMID, AFTER])
@pytest.mark.parametrize("kind", ["replay", "codec", "url"])
async def test_a_killed_job_keeps_its_turns_and_its_result(model, tmp_path, kind, tool, turn):
    def kill_and_restart():
        line = "-c", f"import {shell.__name__} as it; it.main()", model.url, tool
        with python(*line, cwd=tmp_path) as process:
            wait_until(lambda: is_at(model, turn))
            (tmp_path / "save").touch()
            wait_until(lambda: not (tmp_path / "save").exists())
            servers = descendants(process.pid)
            process.kill()
            wait_until_gone(servers)
        wait_until(lambda: not model.held)
        model.release()
        with python(*line, cwd=tmp_path) as process:
            return finish(process)

    hold_at(model, turn)
    code, out, err = await asyncio.to_thread(kill_and_restart)
    assert code == 0, err
    ran_again = kind == "url" or turn == AMID or (kind, turn) == ("replay", AFTER)
    assert json.loads(out) == {"reward": 1, "history": HISTORY, "ran_again": ran_again}, err
    assert list(model.calls.values()) == [1] * 4


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("saved", "turn"),
    [(BEFORE, ONE_OPEN), (BEFORE, AMID), (AMID, AMID), (BEFORE, AFTER), (AFTER, AFTER)],
)
@pytest.mark.parametrize("server", ["shell/0", "agent/0"])
@pytest.mark.parametrize("kind", ["replay", "forkable", "codec", "url"])
async def test_a_killed_server_changes_no_result(model, tmp_path, tool, *, server, saved, turn):
    hold_at(model, saved)
    async with shell.job_in(tmp_path, model.url, tool) as job:
        playing = play(job, tmp_path)
        await until(lambda: is_at(model, saved))
        await job.save()
        hold_at(model, turn)
        await until(lambda: is_at(model, turn))
        [pid] = [pid for pid, name in descendants(os.getpid()).items() if name == server]
        os.kill(pid, signal.SIGKILL)
        model.release()
        [[rollout]] = await playing
    assert rollout.result["history"] == HISTORY
    assert all(model.calls["look", earlier] == 1 for earlier in range(saved))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["replay", "codec"])
async def test_a_call_that_kills_the_tool_beside_another_fails_its_rollout(model, tmp_path, kind):
    async with shell.job_in(tmp_path, model.url, kind) as job:
        [[rollout]] = await play(job, tmp_path, line="crash")
    assert rollout.end == "crash"
    assert not model.repeated


async def test_a_fork_never_resends_overlapping_calls(model, tmp_path):
    async with shell.job_in(tmp_path, model.url, "forkable") as job:
        [[parent]] = await play(job, tmp_path)
        [early] = await job.fork(parent, turn=BEFORE)
        assert early.result["history"] == HISTORY
        for turn in (AMID, AFTER):
            with pytest.raises(Refused, match="overlapped"):
                await job.fork(parent, turn=turn)


@pytest.mark.parametrize(("choices", "most"), [([], 2), (["shell"], 2), (["shell=off"], 1)])
def test_calls_overlap_in_a_run_unless_that_is_turned_off(model, tmp_path, choices, most):
    folder = Folder(tmp_path, model)
    folder.write([{"wait_s": 60 if most > 1 else 0.5}])
    agent = "--agent", f"{__name__}:call_twice", "--tool", f"shell={__name__}:counting_app"
    code, _, err = folder.run(*(f"--parallel-calls={one}" for one in choices), agent=agent)
    assert code == 0, err
    assert [result["reward"] for result in folder.results()] == [most]


barrier = asyncio.Barrier(2)


async def counting_app(scope, receive, send):
    """Answer with the number of calls that were open together."""
    if scope["type"] == "http":
        try:
            await asyncio.wait_for(barrier.wait(), float(scope["query_string"]))
        except TimeoutError:
            await JSONResponse(1)(scope, receive, send)
        else:
            await JSONResponse(2)(scope, receive, send)


async def call_twice(task, http):
    calls = (http.post(f"http://shell/?{task['wait_s']}") for _ in range(2))
    return max(reply.json() for reply in await asyncio.gather(*calls))
