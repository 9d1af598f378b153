"""A trainer is killed or told to stop, and its next start continues every rollout."""

import json
import os
import signal

import pytest

from tests.jobs.model import wait_until
from tests.jobs.support import (
    descendants,
    expected,
    finish,
    python,
    saved_turns,
    tasks_of,
    wait_until_gone,
)


def trainer(model, folder, kind, *dies_at):
    return python("-m", "tests.jobs.trainer", model.url, kind, *dies_at, cwd=folder)


def kill_when(condition, model, folder, kind):
    with trainer(model, folder, kind) as process:
        wait_until(condition)
        servers = descendants(process.pid)
        process.kill()
        wait_until_gone(servers)
    wait_until(lambda: not model.held)


def assert_finishes(model, folder, kind, first_step):
    model.release()
    with trainer(model, folder, kind) as process:
        code, out, err = finish(process)
    assert code == 0, err
    steps = [json.loads(line) for line in out.splitlines()[:-1]]
    assert [step["step"] for step in steps] == list(range(first_step, 5))
    for step in steps:
        oldest = step["step"] - 1 - (kind == "stream")
        assert oldest <= min(step["versions"]), step
    trained = json.loads((folder / "weights.json").read_text())
    wanted = [
        [[expected(task, 0), expected(task, 1)] for task in tasks_of(s)] for s in (1, 2, 3, 4)
    ]
    if kind == "stream":  # Groups arrive in the order in which they finish.
        trained, wanted = (
            sorted(str(g) for step in all_ for g in step) for all_ in (trained, wanted)
        )
    assert trained == wanted


def in_the_middle_of_step_4(model):
    model.holds = lambda prompt, turn: prompt.startswith("s4") and turn == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["play", "blocking"])
def test_after_sigkill_no_saved_turn_is_repeated_and_no_process_remains(model, tmp_path, kind):
    in_the_middle_of_step_4(model)
    with trainer(model, tmp_path, kind) as process:
        wait_until(lambda: len(model.held) == 4 and saved_turns(tmp_path / "run") == [2] * 4)
        servers = descendants(process.pid)
        process.kill()
        wait_until_gone(servers)
    assert {"agent/0", "policy/0"} <= set(servers.values())
    assert_finishes(model, tmp_path, kind, first_step=3)
    assert model.repeated == set()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["play", "blocking"])
def test_sigterm_to_every_process_saves_and_exits_with_status_143(model, tmp_path, kind):
    in_the_middle_of_step_4(model)
    with trainer(model, tmp_path, kind) as process:
        wait_until(lambda: len(model.held) == 4)
        for pid in (*descendants(process.pid), process.pid):
            os.kill(pid, signal.SIGTERM)
        code, out, err = finish(process)
    assert (code, "finished" in out, "Traceback" in err) == (143, False, False), err
    assert saved_turns(tmp_path / "run") == [2] * 4


@pytest.mark.parametrize("kind", ["blocking", "play"])
def test_ctrl_c_saves_a_job_and_the_restart_says_what_continues(model, tmp_path, kind):
    in_the_middle_of_step_4(model)
    with trainer(model, tmp_path, kind) as process:
        wait_until(lambda: len(model.held) == 4)
        os.killpg(process.pid, signal.SIGINT)
        log = finish(process)[2]
    assert log.splitlines()[-1] == "KeyboardInterrupt"
    assert "Traceback" not in log
    assert "Continuing" not in log
    assert saved_turns(tmp_path / "run") == [2] * 4
    model.release()
    with trainer(model, tmp_path, kind) as process:
        assert "after step 2, with 4 finished and 4 unfinished" in finish(process)[2]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["play", "stream"])
@pytest.mark.parametrize(("dies_at", "next_step"), [("save 2", 3), ("train 4", 3)])
def test_each_group_is_trained_once(model, tmp_path, kind, dies_at, next_step):
    """At `save 2`, the trainer dies after it writes the checkpoint, but before the snapshot."""
    with trainer(model, tmp_path, kind, dies_at) as process:
        assert finish(process)[0] == -signal.SIGKILL
    assert_finishes(model, tmp_path, kind, next_step)
    if kind == "play":
        assert model.repeated == set()


@pytest.mark.parametrize("kind", ["play", "stream"])
def test_a_job_that_writes_ahead_repeats_no_reply_through_three_kills(
    model, tmp_path, monkeypatch, kind
):
    """The first kill precedes every turn's snapshot, and the second follows a restore at once."""
    monkeypatch.setenv("WRITES_AHEAD", "yes")
    rollouts = 8 if kind == "stream" else 4
    for turn in (1, 1, 2):
        model.holds = lambda _, now, turn=turn: now == turn
        kill_when(lambda: len(model.held) == rollouts, model, tmp_path, kind)
        assert saved_turns(tmp_path / "run") == [turn] * rollouts
    assert_finishes(model, tmp_path, kind, first_step=1)
    assert model.repeated == set()
    assert not (tmp_path / "run/.rows").exists()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["play", "stream"])
@pytest.mark.parametrize("dies_at", ["save 2", "train 4"])
def test_a_job_that_writes_ahead_trains_each_group_once(
    model, tmp_path, monkeypatch, kind, dies_at
):
    monkeypatch.setenv("WRITES_AHEAD", "yes")
    with trainer(model, tmp_path, kind, dies_at) as process:
        assert finish(process)[0] == -signal.SIGKILL
    assert_finishes(model, tmp_path, kind, first_step=3)
