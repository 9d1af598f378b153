"""A call with a key is repeated in its session after a crash, if that can be attached."""

import asyncio
import json

import pytest

from quiesce.servers.http.listening import serving
from tests.jobs import keyed_agents, outside_agents
from tests.jobs.model import wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone


@pytest.mark.parametrize("asks", [True, False])
@pytest.mark.parametrize("kind", ["step", "method"])
async def test_an_interrupted_call_continues_only_if_it_asks(
    model, tmp_path, monkeypatch, kind, asks
):
    def play(server):
        task = {"kind": kind, "asks": asks, "model": model.url, "server": server}
        line = "-c", f"import {keyed_agents.__name__} as it; it.main()", json.dumps(task)
        monkeypatch.setenv("WAITS_FOR_KILL", str(tmp_path / "waiting"))
        with python(*line, cwd=tmp_path) as process:
            wait_until((tmp_path / "waiting").exists)
            servers = descendants(process.pid)
            process.kill()
            wait_until_gone(servers)
        monkeypatch.delenv("WAITS_FOR_KILL")
        with python(*line, cwd=tmp_path) as process:
            code, out, err = finish(process)
        assert code == 0, err
        return json.loads(out)

    outside_agents.sessions.clear()
    async with serving(outside_agents.memory_app, 0) as server:
        assert await asyncio.to_thread(play, server) == [1, not asks]
    applied = [list(session.values()) for session in outside_agents.sessions.values()]
    assert applied == ([[0, 1, 2, 3]] if asks else [[0, 1, 2], [0, 1, 2, 3]])


def restored(model, folder, kinds, *, expires=""):
    """Kill one rollout of each kind once its session is open, and return how they end."""
    for name in ("sessions", "keys"):
        (folder / name).mkdir()
    line = "-c", "import tests.jobs.opening_agents as it; it.main()", model.url, *kinds
    model.holds = lambda *_: True
    with python(*line, cwd=folder, env={"FIRST_START": "yes"}) as process:
        wait_until(lambda: len(model.held) + len(list(folder.glob("sessions/op*"))) == len(kinds))
        servers = descendants(process.pid)
        process.kill()
        wait_until_gone(servers)
    model.release()
    for path in folder.glob(f"sessions/{expires}.*"):
        path.unlink()
    with python(*line, cwd=folder) as process:
        code, out, err = finish(process)
    assert code == 0, err
    return json.loads(out)


def test_an_interrupted_opening_continues_unless_its_session_has_expired(model, tmp_path):
    rows = restored(model, tmp_path, ["opening", "opening expires"], expires="opening expires")
    assert rows == [[1, False], [1, True]]
    assert not list(tmp_path.glob("sessions/*"))


def test_a_rollout_runs_again_if_its_blocking_attach_hangs(model, tmp_path):
    assert restored(model, tmp_path, ["hangs in thread", "hangs on loop"]) == [[1, True]] * 2
