"""Restore decisions of a terminal session that real sandboxes rarely trigger."""

import asyncio
from unittest import mock

import pytest

from quiesce.sandbox import (
    ExecRequest,
    ExecResult,
    IncompleteState,
    SandboxDied,
    SandboxError,
    State,
)
from quiesce.sandboxes.backends import failures
from quiesce.sandboxes.backends.failures import SandboxCrashed
from quiesce.sandboxes.backends.port import StateRejected
from quiesce.sandboxes.terminal import commands
from quiesce.sandboxes.terminal import session as module
from quiesce.sandboxes.terminal.saved import SavedTerminal
from quiesce.sandboxes.terminal.session import CommandsLost, TerminalCall, TerminalSession

CALL = TerminalCall(ExecRequest(["work"]))


@pytest.fixture
def sleeps(monkeypatch):
    monkeypatch.setattr(module, "monotonic", lambda: 0.0)
    monkeypatch.setattr(module, "asyncio", mock.Mock(wraps=asyncio, sleep=mock.AsyncMock()))
    return module.asyncio.sleep


@pytest.fixture
def sandbox(sleeps):
    sandbox = mock.AsyncMock(saves_processes=False)
    sandbox.exec.return_value, sandbox.processes.return_value = ExecResult(0), ["server"]
    sandbox.save.side_effect = [State("files"), IncompleteState("a server is running")]
    return sandbox


async def stopped_after_two_commands(sandbox):
    session = TerminalSession(sandbox, "rollout", SavedTerminal(), reexecute=True)
    for position in range(2):
        await session.run(position, str(position), CALL, idle_s=5)
        await session.save()
    await session.stop()
    return session


async def test_a_repeated_request_does_not_run_again(sandbox):
    session = await stopped_after_two_commands(sandbox)
    command, _ = await session.run(1, "1", CALL)
    assert (command, sandbox.exec.call_count) == (session.log.commands[1], 2)


async def test_a_reexecution_repeats_idle_times_and_does_not_overwrite_files(sandbox, sleeps):
    session = await stopped_after_two_commands(sandbox)
    command, _ = await session.run(2, "2", CALL, idle_s=900)
    assert (command.restored_by, sandbox.exec.call_count) == ("reexecution", 4)
    assert [call.args[0] for call in sleeps.call_args_list] == [5, 0, 60]
    assert (sandbox.start.call_args.args[1], sandbox.put.called) == (State("files"), False)


@pytest.mark.parametrize("fault", ["output", "processes", "timeout", "save point"])
async def test_commands_that_cannot_be_verified_are_dropped(sandbox, fault):
    sandbox.exec.return_value = ExecResult(0, timed_out=fault == "timeout")
    session = await stopped_after_two_commands(sandbox)
    if fault == "output":
        sandbox.exec.return_value = ExecResult(0, stderr=b"[1] 71")
    elif fault == "processes":
        sandbox.processes.return_value = []
    elif fault == "save point":
        sandbox.start.side_effect = StateRejected("another image")
    with pytest.raises(CommandsLost):
        await session.run(2, "2", CALL)
    assert len(session.log.commands) == (0 if fault == "save point" else 1)
    assert sandbox.stop.call_count == sandbox.start.call_count


async def test_a_container_engine_failure_is_retried_and_keeps_the_save_point(sandbox):
    session = await stopped_after_two_commands(sandbox)
    sandbox.start.side_effect = SandboxError("the pull failed")
    with pytest.raises(SandboxError):
        await session.run(2, "2", CALL)
    assert sandbox.stop.call_count == sandbox.start.call_count
    sandbox.start.side_effect = [SandboxError("the pull failed"), None]
    await session.run(2, "2", CALL)
    assert (len(session.log.commands), sandbox.start.call_args.args[1]) == (3, State("files"))


@pytest.mark.parametrize("reexecute", [False, True])
async def test_a_second_death_is_a_crash_even_if_earlier_outputs_differ(sandbox, reexecute):
    sandbox.exec.side_effect = [ExecResult(0), SandboxDied(), ExecResult(1), SandboxDied()]
    session = TerminalSession(sandbox, "rollout", SavedTerminal(), reexecute=reexecute)
    await session.run_or_restore(0, "0", CALL)
    for _ in range(2):
        with pytest.raises(SandboxCrashed):
            await session.run_or_restore(1, "1", CALL)
    assert sandbox.start.call_count == sandbox.stop.call_count == 2


@pytest.mark.parametrize("reexecute", [False, True])
async def test_a_single_death_never_continues_on_unverified_commands(sandbox, reexecute):
    sandbox.exec.side_effect = [ExecResult(0), SandboxDied(), ExecResult(1), ExecResult(0)]
    session = TerminalSession(sandbox, "rollout", SavedTerminal(), reexecute=reexecute)
    await session.run_or_restore(0, "0", CALL)
    with pytest.raises(CommandsLost):
        await session.run_or_restore(1, "1", CALL)
    assert session.log.commands == ()


async def test_a_sandbox_that_dies_as_it_starts_is_no_crash(sandbox):
    sandbox.start.side_effect = SandboxDied()
    with pytest.raises(SandboxError) as raised:
        await TerminalSession(sandbox, "rollout", SavedTerminal()).run_or_restore(0, "0", CALL)
    assert raised.type is SandboxError


async def test_a_save_that_hangs_ends_and_the_next_command_runs(sandbox, monkeypatch, caplog):
    async def hang(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr(failures, "SAVE_TIMEOUT_S", 0.01)
    sandbox.save.side_effect = hang
    session = await stopped_after_two_commands(sandbox)
    assert (len(session.log.commands), session.log.point) == (2, None)
    assert "the copy took more than 0.01 s" in caplog.text


async def test_a_rewards_sandbox_that_cannot_be_removed_does_not_lose_the_result(sandbox, caplog):
    sandbox.stop.side_effect = OSError("busy")
    async with commands.fresh(sandbox, {}, {}) as run:
        result = await run(CALL.request)
    assert result == ExecResult(0)
    assert "may be left behind: OSError('busy')" in caplog.text
