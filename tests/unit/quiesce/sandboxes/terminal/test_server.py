"""The terminal server's choice of save points."""

import asyncio
from unittest import mock

import msgspec

from quiesce.participants.gym.protocol import wire
from quiesce.sandbox import ExecRequest, ExecResult, State
from quiesce.sandboxes.terminal.client import TerminalRequest, TerminalResponse
from quiesce.sandboxes.terminal.server import TerminalServer, TerminalSettings
from quiesce.sandboxes.terminal.session import TerminalCall
from quiesce.servers.http.asgi import CallingRun


async def test_a_rollout_behind_its_save_point_continues_from_the_archive(tmp_path):
    sandbox = mock.AsyncMock(saves_processes=False)
    sandbox.exec.return_value, sandbox.save.side_effect = ExecResult(0), map(State, range(1, 9))
    server = TerminalServer(
        TerminalSettings(
            name="terminal",
            sandbox=sandbox,
            root=tmp_path,
            token="t" * 32,
            archive=tmp_path / "archive",
        )
    )
    terminal = server._terminal_of(CallingRun("p0_g0", wire.RunId(0, 0), 0))

    async def run(word, position, after):
        body = msgspec.json.encode(
            TerminalRequest(TerminalCall(ExecRequest([word])), position, after)
        )
        response = await server._respond(terminal, {wire.REQUEST: f"0.{position}"}, body)
        assert response.status_code == 200
        await terminal.saving
        return msgspec.json.decode(response.body, type=TerminalResponse)

    first = await run("first", 0, "")
    assert await run("second", 1, first.id) == await run("second", 1, first.id)
    assert (await run("another", 1, first.id)).restored_by == "files"
    assert (sandbox.start.call_args.args[1], sandbox.exec.call_count) == (State(1), 3)
    await server.aclose()


async def test_a_save_does_not_wait_for_a_save_point_that_hangs(tmp_path):
    server = TerminalServer(
        TerminalSettings(name="terminal", sandbox=mock.AsyncMock(), root=tmp_path, token="t" * 32)
    )
    ends = asyncio.Event()
    terminal = server._terminal_of(CallingRun("p0_g0", wire.RunId(0, 0), 0))
    terminal.session, server.gate = mock.AsyncMock(save=lambda **_: ends.wait()), mock.AsyncMock()
    terminal.session.log.point = None
    terminal.is_verified = True
    await server.sync_log(mock.Mock(timeout_s=0.01))
    assert not ends.is_set()
    ends.set()
    await server.aclose()
