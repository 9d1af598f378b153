"""The persistent shell ends each command as a real bash does."""

import asyncio
import subprocess
from functools import partial

import pytest

from quiesce.jobs.sandboxes import sandbox_for
from quiesce.sandbox import ExecRequest
from quiesce.sandboxes.terminal import commands
from quiesce.sandboxes.terminal.saved import SavedTerminal
from quiesce.sandboxes.terminal.session import TerminalCall, TerminalSession
from tests.sandboxes import as_tool, needs_bubblewrap

pytestmark = needs_bubblewrap

# With this function, every timed read behaves as if its input had arrived just at its timeout.
LOSSY_READ = {"BASH_FUNC_read%%": '() { builtin read "$@" && [[ "$*" != *t\\ 0.* ]]; }'}


def request_for(line, **options):
    return ExecRequest([*commands.IN_SHELL, line], **options)


async def shell(box, line, **options):
    ended = await commands.execute(
        partial(box.sandbox.exec, box.name), request_for(line, **options)
    )
    return ended.code, ended.stdout


@pytest.fixture
def sandbox(tmp_path):
    return sandbox_for(tmp_path, None)


@pytest.mark.parametrize(
    "script", [commands._SHELL, commands._RECORDED_SHELL], ids=["new", "saved"]
)
async def test_a_command_ends_although_timed_reads_lose_their_input(sandbox, script):
    async with as_tool(sandbox) as box:
        await sandbox.exec(box.name, ExecRequest(["bash", "-c", script, "bash", "A=old"]))
        assert await shell(box, "sleep 0.05; echo $A; false", env=LOSSY_READ) == (1, b"old\n")
        assert await shell(box, "echo $A; exit 7", env=LOSSY_READ) == (7, b"old\n")
        assert await shell(box, "echo ${A-new}", env=LOSSY_READ) == (0, b"new\n")


@pytest.mark.parametrize(
    "line",
    [
        "echo() { :; }; read() { false; }",
        "set -o noclobber",
        "continue 2 2>/dev/null",
        "ulimit -n 64",
        "exec 9>/dev/null 99>/dev/null",
        "set -eu; IFS=0; TMOUT=1; PATH=",
        "trap : USR1; kill -USR1 $$",
    ],
)
async def test_a_command_that_changes_the_shell_ends_as_in_bash(sandbox, line):
    lines = ["A=kept", line, 'printf %s "$A"; (exit 3)']
    real = await asyncio.to_thread(
        subprocess.run, ["bash", "-c", "\n".join(lines)], capture_output=True
    )
    async with as_tool(sandbox) as box:
        ended = [await shell(box, one) for one in lines]
    assert ended == [(0, b""), (0, b""), (real.returncode, real.stdout)]


async def test_a_command_that_empties_tmp_runs_to_its_end(sandbox):
    async with as_tool(sandbox) as box:
        line = "rm -r /tmp/.quiesce-shell; sleep 0.3; echo finished; (exit 3)"
        assert await shell(box, line) == (3, b"finished\n")
        assert await shell(box, "echo next") == (0, b"next\n")


async def test_a_session_that_ran_the_recorded_script_is_reexecuted(sandbox, monkeypatch):
    session = TerminalSession(sandbox, "rollout", SavedTerminal(), reexecute=True)
    try:
        with monkeypatch.context() as earlier:
            earlier.setattr(commands, "_SHELL", commands._RECORDED_SHELL)
            await session.run(0, "0", TerminalCall(request_for("A=kept; missing-program")))
        await session.save()
        await session.stop()
        command, ended = await session.run(1, "1", TerminalCall(request_for("echo $A")))
    finally:
        await session.stop()
    assert (command.restored_by, ended.stdout) == ("reexecution", b"kept\n")


@pytest.mark.parametrize("start", [commands.IN_SHELL, ("bash", "-c")], ids=["shell", "exec"])
async def test_a_timeout_kills_the_children_of_its_command_but_no_earlier_server(sandbox, start):
    children = "(timeout 900 sleep 601 &); setsid sleep 602 & timeout 900 sleep 603; :"
    async with as_tool(sandbox) as box:
        run = partial(sandbox.exec, box.name)
        await commands.execute(run, ExecRequest([*start, "sleep 600 &"]))
        ended = await commands.execute(run, ExecRequest([*start, children], timeout_s=0.5))
        assert ended.timed_out
        async with asyncio.timeout(60):
            while await sandbox.processes(box.name) != ["sleep 600"]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
