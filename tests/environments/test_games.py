"""Games of TextArena and Gymnasium equal plain Python after a kill, declared or not."""

import json
import os
import signal
from collections import Counter

import pytest

from tests.jobs.model import Model, wait_until
from tests.jobs.support import descendants, finish, python, saved_turns, wait_until_gone

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(300)]

GAMES = 13
TURNS = 8
KILLED_AT = 5


def start(model, way, folder):
    script = "import tests.environments.game_agents as it; it.main()"
    return python("-c", script, model.url, way, cwd=folder, env={"TALLY": str(folder / "tally")})


def results_of(process):
    code, out, err = finish(process)
    assert code == 0, err
    return json.loads(out.splitlines()[-1]), err


@pytest.fixture(scope="module")
def plain_results(tmp_path_factory):
    with Model().running() as model, start(model, "plain", tmp_path_factory.mktemp("plain")) as it:
        return results_of(it)[0]


@pytest.mark.parametrize("way", ["undeclared", "declared"])
def test_games_equal_plain_python_after_a_kill(tmp_path, plain_results, way):
    with Model().running() as model:
        model.holds = lambda _, turn: turn == KILLED_AT
        with start(model, way, tmp_path) as job:
            wait_until(lambda: len(model.held) == GAMES or job.poll() is not None)
            assert job.poll() is None, finish(job)
            wait_until(lambda: saved_turns(tmp_path / "job") == [KILLED_AT] * GAMES)
            workers = descendants(job.pid)
            os.killpg(job.pid, signal.SIGKILL)
            _, _, first_log = finish(job)
            wait_until_gone(workers)
        wait_until(lambda: not model.held)
        model.release()
        with start(model, way, tmp_path) as job:
            results, log = results_of(job)

    assert results == plain_results
    assert list(model.calls.values()) == [1] * GAMES * TURNS
    steps = Counter((tmp_path / "tally").read_text().split())
    # Sokoban builds its rooms in globals, so it counts as undeclared.
    repeated = ["Sokoban-v0"] if way == "declared" else steps
    assert steps == dict.fromkeys(steps, TURNS) | dict.fromkeys(repeated, TURNS + KILLED_AT)
    lines = (first_log + log).splitlines()
    warnings = [line for line in lines if not line.startswith("Continuing")]
    assert ["is not saved" in each for each in warnings] == [True] * (way == "declared")
