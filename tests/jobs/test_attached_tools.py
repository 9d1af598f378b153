"""Rollouts continue in their sessions on a running server, and no call applies twice."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
from types import SimpleNamespace

import pytest

import quiesce
from tests.jobs import attached_agents as agents
from tests.jobs.attached_agents import KILLED_AT, KINDS, TURNS
from tests.jobs.model import Model, served, until, wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone

pytestmark = pytest.mark.xdist_group("attached_tools")

KEYLESS = {"id in_call", "header in_call", "number in_call", "id in_open"}
RUN_AGAIN = {*KEYLESS, "id commands", *(kind for kind in KINDS if "expires" in kind)}


@pytest.fixture(scope="module", params=[signal.SIGKILL, signal.SIGTERM], ids=["kill", "stop"])
def played(request, tmp_path_factory):
    """Play one rollout of each kind through an interruption, and return what has happened."""
    folder = tmp_path_factory.mktemp("attached")
    service = agents.Service()
    with Model().running() as model, served(service.app) as strict, served(service.app) as lenient:
        line = "-c", f"import {agents.__name__} as it; it.main()", model.url, strict, lenient
        model.holds = lambda kind, turn: turn == KILLED_AT and " in_" not in kind
        with python(*line, cwd=folder) as process:
            wait_until(lambda: len(model.held) + len(service.hanging) == len(KINDS))
            servers = descendants(process.pid)
            process.send_signal(request.param)
            finish(process)
            wait_until_gone(servers)
        service.hangs = False
        wait_until(lambda: not model.held)
        model.release()
        for name in [name for name in service.sessions if "expires" in name[0]]:
            del service.sessions[name]
        with python(*line, cwd=folder) as process:
            code, out, err = finish(process)
    assert code == 0, err
    repeated = {kind for kind, _ in model.repeated}
    return SimpleNamespace(rows=json.loads(out), service=service, repeated=repeated, log=err)


def test_every_reward_is_right_and_every_session_is_closed(played):
    assert {kind: row["reward"] for kind, row in played.rows.items()} == dict.fromkeys(KINDS, 1)
    assert not played.service.sessions
    assert "Could not close" not in played.log


def test_only_a_session_that_cannot_follow_runs_again(played):
    assert {kind for kind, row in played.rows.items() if row["ran_again"]} == RUN_AGAIN


def test_no_other_rollout_repeats_a_call(played):
    exact = set(KINDS) - RUN_AGAIN
    assert {kind: played.service.calls[kind] for kind in exact} == dict.fromkeys(exact, TURNS)
    assert not played.repeated & exact
    assert {played.service.opened[kind] for kind in exact} == {1}


def test_a_rollout_that_has_run_again_keeps_its_new_session_through_further_crashes(tmp_path):
    kinds = ["id", "id keyed", "header", "id parallel"]
    service = agents.Service()
    with Model().running() as model, served(service.app) as url, served(service.app) as unused:
        line = "-c", f"import {agents.__name__} as it; it.main({kinds})", model.url, url, unused
        for last in range(TURNS):
            model.holds = lambda _, turn, last=last: turn == last
            with python(*line, cwd=tmp_path) as process:
                wait_until(lambda: len(model.held) == len(kinds))
                servers = descendants(process.pid)
                process.kill()
                wait_until_gone(servers)
            wait_until(lambda: not model.held)
            if not last:
                service.sessions.clear()
        model.release()
        with python(*line, cwd=tmp_path) as process:
            code, out, err = finish(process)
    assert code == 0, err
    assert [row["reward"] for row in json.loads(out).values()] == [1] * len(kinds)
    assert service.opened == dict.fromkeys(kinds, 2)
    assert service.calls == dict.fromkeys(kinds, TURNS)
    assert not service.sessions


@pytest.mark.parametrize("is_ahead", [False, True])
def test_a_grader_reads_an_attached_session_only_if_that_is_not_ahead(tmp_path, is_ahead):
    service = agents.Service()
    with Model().running() as model, contextlib.ExitStack() as stack:
        strict, lenient, grader = (stack.enter_context(served(service.app)) for _ in range(3))
        script = f"import {agents.__name__} as it; it.main(['id lenient unclosed'])"
        line = "-c", script, model.url, strict, lenient
        for last in range(KILLED_AT, KILLED_AT + 1 + is_ahead):
            model.holds = lambda _, turn, last=last: turn == last
            with python(*line, cwd=tmp_path, env={"GRADER": grader}) as process:
                wait_until(lambda: model.held)
                servers = descendants(process.pid)
                process.kill()
                wait_until_gone(servers)
            wait_until(lambda: not model.held)
            if last == KILLED_AT:
                shutil.copytree(tmp_path / "job", tmp_path / "synced", ignore=lambda *_: [".steps"])
        (tmp_path / "job/.steps").rename(tmp_path / "synced/.steps")  # as after a power cut
        shutil.rmtree(tmp_path / "job")
        (tmp_path / "synced").rename(tmp_path / "job")
        model.release()
        with python(*line, cwd=tmp_path, env={"GRADER": grader, "STOPS_EARLY": ""}) as process:
            code, out, err = finish(process)
    assert code == 0, err
    assert list(json.loads(out).values()) == [{"reward": 1, "ran_again": is_ahead}]


async def test_only_a_call_without_a_key_is_at_risk_when_the_proxy_dies(tmp_path, model):
    kinds = ["id", "header", "header keyed in_call", "header in_call"]
    service = agents.Service()
    model.holds = lambda kind, turn: turn == KILLED_AT and "in_call" not in kind
    with served(service.app) as strict, served(service.app) as lenient:
        urls = model.url, strict, lenient
        async with agents.new_job(tmp_path, *urls) as job:
            playing = asyncio.create_task(job.play(1, agents.tasks(*urls, kinds)))
            await until(lambda: len(model.held) + len(service.hanging) == len(kinds))
            await job.save()
            assert (job.costs["would_continue"], job.costs["would_run_again"]) == (3, 1)
            pids = {name: pid for pid, name in descendants(os.getpid()).items()}
            os.kill(pids["strict/0"], signal.SIGKILL)
            service.hangs = False
            model.release()
            groups = await playing
    assert [(one.reward, one.ran_again) for [one] in groups] == [(1, False)] * 3 + [(1, True)]
    assert [service.opened[kind] for kind in kinds] == [1, 1, 1, 2]
    assert not service.sessions


async def test_a_finished_rollout_that_starts_over_closes_no_session_twice(tmp_path, model):
    service = agents.Service()
    with served(service.app) as strict, served(service.app) as lenient:
        urls = model.url, strict, lenient
        for options in ({}, {"rescore": "rerun_tools"}):
            async with agents.new_job(tmp_path, *urls, **options) as job:
                [[rollout]] = await job.play(1, agents.tasks(*urls, ["id unclosed"]))
            assert rollout.reward == 1
    assert service.closed.total() == len(service.closed) == service.opened.total() > 1


@pytest.mark.parametrize(("kind", "turn"), [("id", 2), ("id late", 0)])
async def test_a_fork_never_gets_its_parents_session(tmp_path, model, kind, turn):
    service = agents.Service()
    with served(service.app) as strict, served(service.app) as lenient:
        urls = model.url, strict, lenient
        async with agents.new_job(tmp_path, *urls) as job:
            [[parent]] = await job.play(1, agents.tasks(*urls, [kind]))
            with pytest.raises(quiesce.Refused):
                await job.fork(parent, turn, n=1)
    assert service.calls == {kind: TURNS}


@pytest.mark.parametrize(
    ("tool", "problem"),
    [
        (quiesce.Tool(agents.Service().app, mode="attach"), "its app ends with the job"),
        (quiesce.Tool(url="http://shop", mode="attach", forkable=True), "cannot be copied"),
        (quiesce.Tool(url="http://shop", attach=agents.attach), 'with mode="attach"'),
        (quiesce.Tool(url="http://shop", close=agents.close), 'with mode="attach"'),
    ],
)
def test_an_invalid_tool_is_refused(tmp_path, tool, problem):
    with pytest.raises(ValueError, match=problem):
        quiesce.Job(tmp_path, agent=agents.agent, model="http://model", tools={"shop": tool})
