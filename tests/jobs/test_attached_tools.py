"""Rollouts continue in their sessions on a running server, and no call applies twice."""

import json
import signal
from types import SimpleNamespace

import pytest

import quiesce
from tests.jobs import attached_agents as agents
from tests.jobs.attached_agents import KILLED_AT, KINDS, TURNS
from tests.jobs.model import Model, served, wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone

pytestmark = pytest.mark.xdist_group("attached_tools")

SAME_NAME = "number in_call"  # It runs again, and names its session after the same random number.
RUN_AGAIN = {"id in_call", "header in_call", SAME_NAME, *(k for k in KINDS if "expires" in k)}


@pytest.fixture(scope="module", params=[signal.SIGKILL, signal.SIGTERM], ids=["kill", "stop"])
def played(request, tmp_path_factory):
    """Play one rollout of each kind through an interruption, and return what has happened."""
    folder = tmp_path_factory.mktemp("attached")
    service = agents.Service()
    with Model().running() as model, served(service.app) as strict, served(service.app) as lenient:
        line = "-c", f"import {agents.__name__} as it; it.main()", model.url, strict, lenient
        model.holds = lambda kind, turn: turn == KILLED_AT and "in_call" not in kind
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


def test_every_reward_is_right_unless_a_session_is_reused(played):
    assert {kind for kind, row in played.rows.items() if row["reward"] != 1} == {SAME_NAME}


def test_only_a_session_that_cannot_follow_runs_again(played):
    assert {kind for kind, row in played.rows.items() if row["ran_again"]} == RUN_AGAIN


def test_no_other_rollout_repeats_a_call_or_leaves_a_session(played):
    exact = set(KINDS) - RUN_AGAIN
    assert {kind: played.service.calls[kind] for kind in exact} == dict.fromkeys(exact, TURNS)
    assert not played.repeated & exact
    assert not {kind for kind, _ in played.service.sessions} & exact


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
    ],
)
def test_an_invalid_tool_is_refused(tmp_path, tool, problem):
    with pytest.raises(ValueError, match=problem):
        quiesce.Job(tmp_path, agent=agents.agent, model="http://model", tools={"shop": tool})
