"""A step in a process of its own survives hangs and crashes, and leaves nothing running."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from quiesce.replay.steps import StepFailed, step
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.replay.support import ASK, restored


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] != "Z"
    except OSError:
        return False


async def eventually(condition):
    while not condition():  # noqa: ASYNC110  # Processes need real time.
        await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("work", "timeout_s", "error"),
    [
        (lambda: 9**9**9, 0.05, "TimeoutError"),
        (lambda: signal.raise_signal(signal.SIGKILL), None, "signal 9"),
        (lambda: os._exit(0), None, "exit code 0"),
        (lambda: sys.exit(0), None, "SystemExit"),
    ],
)
async def test_a_failure_raises_step_failed_in_and_outside_a_run(tmp_path, work, timeout_s, error):
    async def loop(*_):
        with pytest.raises(StepFailed, match=error):
            step(work, process=True, timeout_s=timeout_s)()
        return 1

    assert (await GymHarness(tmp_path, loop).run()).result == await loop()


async def test_the_result_is_replayed(tmp_path):
    @step(process=True, timeout_s=100)
    async def pid():
        return os.getpid()

    async def loop(task, http):
        blocking = step(os.getpid, process=True)
        pids = [await pid(), blocking(), await asyncio.to_thread(blocking)]
        await http.post("http://policy/v1/chat/completions", json=ASK)
        return pids

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    running = world.start()
    await eventually(lambda: world.upstream.asked or running.done())
    snapshot, saved = await world.save(fence(1), drain="none")
    world.upstream.open.set()
    await world.release(fence(1))
    pids = (await running).json()["result"]
    assert len({*pids, os.getpid()}) == 4
    assert (await restored(tmp_path, loop, snapshot, saved)).result == pids


async def test_other_rollouts_proceed_and_a_cancelled_run_leaves_no_process(tmp_path):
    file = tmp_path / "pids"
    file.touch()

    @step(process=True)
    def hang():
        child = subprocess.Popen(["sleep", "1000"])
        file.write_text(f"{os.getpid()} {child.pid}")
        time.sleep(1000)

    async def loop(task, http):
        return 1 if file.read_text() else await asyncio.to_thread(hang)

    world = GymHarness(tmp_path, loop)
    running = world.start()
    await eventually(file.read_text)
    assert (await world.run("p1_g0")).result == 1
    pids = file.read_text().split()
    assert all(map(is_running, pids))
    await asyncio.gather(running, world.run(attempt_index=1))
    await eventually(lambda: not any(map(is_running, pids)))


@pytest.mark.parametrize("options", [{"timeout_s": 1}, {"process": True, "timeout_s": 0}])
def test_a_time_limit_that_cannot_apply_is_refused(options):
    with pytest.raises(ValueError, match="timeout_s"):
        step(**options)
