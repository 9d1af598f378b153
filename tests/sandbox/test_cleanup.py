"""A sandbox leaves nothing behind, however it ends."""

import asyncio
import gc
import os
import secrets
import signal
import sys
from pathlib import Path

import pytest

from quiesce.sandbox import SandboxError
from quiesce.util.shielding import shield
from tests.fresh import REPOSITORY
from tests.sandboxes import Containers, Lab, needs_containers, on_both, opened, processes_with

OWNER = """
import asyncio, pathlib, sys
from tests.sandboxes import Lab

async def main():
    box = await Lab(sys.argv[1], pathlib.Path(sys.argv[2])).start()
    await box.sh(sys.stdin.readline())
    print("runs", flush=True)
    await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


def mess(word):
    """Return a script that leaves unreadable folders and a detached process behind.

    By the time the script ends, that process has `word` in its command line.
    """
    return (
        "mkdir -p shut/in; chmod 000 shut/in shut; mkfifo up; "
        f"setsid sh -c 'echo > up; sleep 600; : {word}' > /dev/null 2>&1 & cat up\n"
    )


def held():
    gc.collect()
    return sorted(os.listdir("/proc/self/fd")), Path("/proc/self/mounts").read_text()


async def until_gone(word):
    while list(processes_with(word)):  # noqa: ASYNC110  the test's own limit ends it
        await asyncio.sleep(0.01)


@on_both
async def test_stop_leaves_no_process_folder_mount_or_descriptor(lab):
    word, before = secrets.token_hex(8), held()
    box = await lab.start(command=["sleep", "600"])
    await box.sh(mess(word))
    waiting = asyncio.create_task(box.program.wait())
    assert list(processes_with(word))
    await lab.stop()
    assert (list(processes_with(word)), lab.folders()) == ([], [])
    for late in (waiting, box.save(), box.program.run(["true"])):
        with pytest.raises(SandboxError):
            await late
    await lab.sandbox.stop(box.name)
    assert held() == before


@on_both
async def test_a_start_that_is_cancelled_leaves_nothing(lab, tmp_path):
    before = held()
    for pause_s in (0, 0.001, 0.004, 0.016, 0.064):  # Cancelling must work at any moment.
        starting = asyncio.create_task(lab.start())
        await asyncio.sleep(pause_s)
        starting.cancel()
        await asyncio.wait([starting])
        await lab.stop()
        assert starting.cancelled() or starting.result()
        assert lab.folders() == []
    await until_gone(str(tmp_path))
    assert held() == before


async def test_a_container_that_arrives_after_the_cancellation_is_removed(tmp_path):
    asked, allowed, removed = asyncio.Event(), asyncio.Event(), []

    class Service:
        async def create(self, name, task):
            asked.set()
            await allowed.wait()
            return "its-own-id"

        async def exec(self, container, command, stdin):
            raise ConnectionError

        async def remove(self, container):
            removed.append(container)

    lab = Lab("exec", tmp_path, provider=Service())
    starting = asyncio.create_task(lab.start())
    await asked.wait()
    starting.cancel()
    allowed.set()
    await lab.stop()
    assert (removed, lab.folders()) == (["its-own-id"], [])


@needs_containers
async def test_stop_ends_a_program_whose_exec_cannot_be_cancelled(tmp_path):
    class Stubborn(Containers):
        async def exec(self, *call):
            task = asyncio.create_task(super().exec(*call))
            try:
                return await shield(task)
            finally:
                await asyncio.gather(task, return_exceptions=True)

    provider = Stubborn(tmp_path / "containers", tmp_path / "image")
    async with opened("exec", tmp_path, provider=provider) as lab:
        await (await lab.start(command=["sleep", "600"])).sh("true")
        await lab.stop()
        assert lab.folders() == []


@on_both
async def test_a_failed_start_reports_the_cause_and_leaves_nothing(kind, tmp_path):
    async with opened(kind, tmp_path, workspace="/usr/nowhere") as lab:
        with pytest.raises(SandboxError, match="/usr/nowhere"):
            await lab.start()
        await lab.stop()
        assert lab.folders() == []


@on_both
async def test_the_error_for_a_missing_program_names_it(lab):
    with pytest.raises(SandboxError, match="'no-such-agent': No such file"):
        await (await lab.start(command=["no-such-agent"])).program.wait()


@on_both
async def test_the_next_start_removes_a_dead_servers_sandboxes_and_no_others(lab, kind, tmp_path):
    word, living = secrets.token_hex(8), await lab.start()
    ours = lab.folders()
    owner = await asyncio.create_subprocess_exec(
        sys.executable, "-c", OWNER, kind, tmp_path, cwd=REPOSITORY, stdin=-1, stdout=-1
    )
    try:
        owner.stdin.write(mess(word).encode())
        assert await owner.stdout.readline() == b"runs\n"
    finally:
        owner.send_signal(signal.SIGKILL)
        await owner.communicate(b"")
        owner.stdin.close()
    if kind == "overlay":
        await until_gone(word)
    assert len(lab.folders()) == 2 * len(ours)
    successor = Lab(kind, tmp_path)
    await successor.start()
    await successor.stop()
    assert (lab.folders(), list(processes_with(word))) == (ours, [])
    assert await living.sh("cat a") == "a\n"
