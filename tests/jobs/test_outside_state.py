"""No call applies twice to state that outlives a crash, and the saved replies stay."""

import asyncio
import json
import shutil

import pytest

from quiesce.servers.http.listening import serving
from tests.jobs import outside_agents as outside
from tests.jobs.model import wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone

pytestmark = pytest.mark.sampled(5)


@pytest.fixture
async def crash(model, tmp_path):
    """Return a function that plays a rollout through a crash, and returns whether it ran again."""

    def stop_at(turn):
        model.holds = lambda prompt, now: now == turn
        wait_until(lambda: ("go", turn) in model.held)

    def play(kind, *, saved, killed, expires=False, has_log=True):
        script = f"import {outside.__name__} as it; it.main()"
        line = "-c", script, kind, model.url, server
        model.holds = lambda prompt, turn: True
        with python(*line, cwd=tmp_path) as process:
            stop_at(saved)
            (tmp_path / "save").touch()
            wait_until(lambda: not (tmp_path / "save").exists())
            stop_at(killed)
            servers = descendants(process.pid)
            process.kill()
            wait_until_gone(servers)
        wait_until(lambda: not model.held)
        model.release()
        if not has_log:
            shutil.rmtree(tmp_path / "job" / ".rows")
        if expires:
            outside.sessions.clear()
        with python(*line, cwd=tmp_path) as process:
            code, out, err = finish(process)
        assert code == 0, err
        result, ran_again, attempts = json.loads(out)
        assert (result, attempts) == ({"reward": 1}, 1), err
        assert [turn for _, turn in model.repeated if turn < saved] == []
        return ran_again

    outside.sessions.clear()
    async with serving(outside.memory_app, 0) as server:
        yield lambda *args, **options: asyncio.to_thread(play, *args, **options)


async def test_a_stop_keeps_the_session_of_steps_with_keys(crash, tmp_path):
    assert not await crash("keyed", saved=2, killed=2)
    assert not outside.sessions
    assert not list(tmp_path.glob("job/.steps/*"))


@pytest.mark.parametrize(("kind", "saved"), [("step", 2), ("process", 2), ("step", 0)])
async def test_a_step_after_the_last_save_is_not_applied_twice(crash, kind, saved):
    assert await crash(kind, saved=saved, killed=3, has_log=False)


async def test_logged_steps_run_again_because_their_session_may_have_ended(crash):
    assert await crash("step", saved=0, killed=3)


async def test_a_repeatable_step_is_repeated_alone(crash):
    assert not await crash("repeatable", saved=2, killed=3, has_log=False)


async def test_a_step_that_changes_its_object_runs_again_in_a_new_session(crash):
    assert await crash("counted", saved=2, killed=3)


async def test_a_session_that_expired_is_not_scored(crash):
    assert await crash("step", saved=2, killed=2, expires=True)


async def test_a_first_connection_after_the_last_save_gets_new_ids(crash):
    assert await crash("own", saved=0, killed=2, has_log=False)


@pytest.mark.parametrize(("kind", "saved"), [("disk", 2), ("url", 2), ("url", 0)])
async def test_a_tool_with_outside_state_gets_a_new_session(crash, kind, saved):
    assert await crash(kind, saved=saved, killed=3)


async def test_a_forkable_server_is_rebuilt_under_a_new_name(crash):
    assert not await crash("forkable", saved=2, killed=3)
