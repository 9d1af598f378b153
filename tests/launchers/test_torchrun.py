"""examples/launchers/train_ranks.py under a real torchrun."""

import contextlib

import pytest

from tests.jobs.model import wait_until
from tests.jobs.support import descendants, finish, python, saved_turns, wait_until_gone
from tests.launchers.support import (
    EXAMPLES,
    ROLLOUTS_PER_STEP,
    arguments,
    hold_last_turn,
    is_held,
    steps_in,
)

pytestmark = [pytest.mark.launchers, pytest.mark.timeout(900)]


@contextlib.contextmanager
def torchrun(folder, model):
    with python(
        "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1",
        "--nproc-per-node=2", "--shutdown-timeout=3600", f"--log-dir={folder}/logs",
        "train_ranks.py", *arguments(folder, model),
        cwd=EXAMPLES, env={"GLOO_SOCKET_IFNAME": "lo"},
    ) as process:  # fmt: skip
        yield process


def run_to_end(folder, model):
    with torchrun(folder, model) as process:
        code, out, err = finish(process)
    assert code == 0, err
    return steps_in(out)


def test_sigterm_saves_and_the_next_run_repeats_no_turn(model, tmp_path):
    hold_last_turn(model, step=2)
    with torchrun(tmp_path, model) as process:
        wait_until(lambda: is_held(model, step=2) or process.poll() is not None)
        started = descendants(process.pid)
        process.terminate()
        code, out, err = finish(process)
    assert code == 1
    assert saved_turns(tmp_path / "rollouts") == [2] * ROLLOUTS_PER_STEP, err
    wait_until_gone(started)
    wait_until(lambda: not model.held)
    model.release()
    steps = steps_in(out) + run_to_end(tmp_path, model)
    assert (len(steps), model.repeated) == (3, set())
    assert steps == run_to_end(tmp_path / "undisturbed", model)
