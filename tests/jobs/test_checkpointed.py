"""Checkpointed environments come back as they were after a kill or a stop."""

import json
import os
import signal
from collections import Counter
from types import SimpleNamespace

import pytest

import quiesce
from tests.jobs import environment_agents as agents
from tests.jobs.environment_agents import KILLED_AT, KINDS, TURNS
from tests.jobs.model import Model, served, wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone

pytestmark = pytest.mark.xdist_group("checkpointed")

IN_A_CALL = {"keyed", "without_key", "async_attached", "undeclared"}
RUN_AGAIN = {"without_key", "expired", "times_out", "undeclared", "undeclared_mode", "outage"}
REPLAYED = {"unpicklable", "calls_model", "shares", "calls_back", "timed"}


@pytest.fixture(scope="module", params=[signal.SIGKILL, signal.SIGTERM], ids=["kill", "stop"])
def played(request, tmp_path_factory):
    """Play one rollout of each kind through an interruption, and return what has happened."""
    folder = tmp_path_factory.mktemp("checkpointed")
    (folder / "temp").mkdir()
    env = {"TALLY": str(folder / "tally"), "TMPDIR": str(folder / "temp")}
    service = agents.Service()
    service.tally = os.open(env["TALLY"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    service.hangs = IN_A_CALL
    with Model().running() as model, served(service.app) as url:
        line = "-c", f"import {agents.__name__} as it; it.main()", model.url, url
        model.holds = lambda kind, turn: turn == KILLED_AT and kind not in IN_A_CALL
        with python(*line, cwd=folder, env=env) as process:
            wait_until(lambda: len(model.held) + len(service.hanging) == len(KINDS))
            servers = descendants(process.pid)
            process.send_signal(request.param)
            _, _, first_log = finish(process)
            wait_until_gone(servers)
        service.hangs = ()
        wait_until(lambda: not model.held)
        model.release()
        [expired] = [name for name in service.sessions if name.startswith("expired")]
        del service.sessions[expired]
        service.is_down = True
        with python(*line, cwd=folder, env=env) as process:
            code, out, err = finish(process)
    os.close(service.tally)
    assert code == 0, err
    return SimpleNamespace(
        rows=json.loads(out),
        calls=Counter((folder / "tally").read_text().split()),
        repeated={kind for kind, _ in model.repeated},
        sessions=service.sessions,
        folder=folder,
        first_log=first_log,
        log=err,
    )


def test_every_reward_is_right_unless_a_session_is_reused(played):
    rewards = {kind: row.get("reward", row) for kind, row in played.rows.items()}
    assert rewards == dict.fromkeys(KINDS, 1) | {"outage": 0}, played.log


def test_no_finished_call_or_reply_is_repeated(played):
    exact = KINDS.keys() - RUN_AGAIN - REPLAYED
    assert {kind: played.calls[kind] for kind in exact} == dict.fromkeys(exact, TURNS), played.log
    assert not played.repeated & (exact | REPLAYED)


def test_a_session_that_cannot_follow_runs_again(played):
    assert {kind for kind, row in played.rows.items() if row["ran_again"]} == RUN_AGAIN


def test_state_that_cannot_be_pickled_is_announced_and_keeps_its_replies(played):
    assert "whose state is not saved" in played.first_log
    assert "unpicklable" not in played.repeated


def test_a_change_of_what_the_agent_holds_is_announced_before_any_crash(played):
    assert "a call changes a list in 'held'" in played.first_log


def test_the_advice_to_attach_works(played):
    [advice] = [line for line in played.first_log.splitlines() if "Unattached" in line]
    assert 'pass mode="attach"' in advice
    assert "Attached" not in played.first_log + played.log


def test_a_run_that_is_replaced_does_not_warn_of_its_interrupted_call(played):
    assert "was interrupted" not in played.log


def test_nothing_leaks(played):
    assert [name for name in played.sessions if not name.startswith("undeclared")] == []
    assert not list(played.folder.glob("temp/q*/tmp*"))
    assert not list(played.folder.glob("job/.steps/*"))


def test_a_methods_calls_to_the_model_are_turns(played):
    assert played.rows["calls_model"]["turns"] == 2 * TURNS


async def test_a_fork_gets_a_copy_of_an_object_but_never_its_parents_session(tmp_path, model):
    service = agents.Service()
    service.tally = agents.TALLY
    with served(service.app) as url:
        job = quiesce.Job(tmp_path / "job", agent=agents.agent, model=model.url, on_error="return")
        async with job:
            forked = ["async", "database", *sorted(REPLAYED)]
            tasks = agents.tasks(model.url, url, [*forked, "attached"])
            *objects, [attached] = await job.play(1, tasks)
            for [parent] in objects:
                [fork] = await job.fork(parent, 2, actions=["another action"])
                assert fork.reward == 1
            with pytest.raises(quiesce.Refused, match="forked from"):
                await job.fork(attached, 2, n=1)
    assert not service.sessions


def test_check_loop_restores_an_object_at_every_turn():
    async def loop(task, http):
        env, messages = agents.Async(task), [{"role": "user", "content": "go"}]
        await env.reset()
        for _ in range(2):
            reply = await http.post(
                "http://policy/v1/chat/completions", json={"messages": messages}
            )
            await env.act(reply.json()["choices"][0]["message"]["content"])
        return env.held

    quiesce.testing.check_loop(loop, {"kind": "async"}, model=["1", "2"])


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"mode": "resume"}, "mode"),
        ({"mode": "attach"}, "needs a method `attach"),
        ({"close": "end"}, "no plain method 'end'"),
        ({"close": "close", "session": dict}, "one object for each session"),
    ],
)
def test_an_invalid_declaration_is_refused(options, problem):
    with pytest.raises(ValueError, match=problem):
        quiesce.checkpointed("act", **options)(type("Env", (agents.Remote,), {}))
