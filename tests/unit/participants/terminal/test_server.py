"""The terminal server's choice of save points."""

from unittest import mock

import msgspec

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.http.asgi import CallingRun
from quiesce.participants.terminal.client import TerminalRequest, TerminalResponse
from quiesce.participants.terminal.server import TerminalServer
from quiesce.participants.terminal.session import TerminalCall
from quiesce.sandbox import ExecRequest, ExecResult, State


async def test_a_rollout_behind_its_save_point_continues_from_the_archive(tmp_path):
    sandbox = mock.AsyncMock(saves_processes=False)
    sandbox.exec.return_value, sandbox.save.side_effect = ExecResult(0), map(State, range(1, 9))
    server = TerminalServer("terminal", sandbox, tmp_path, "t" * 32, archive=tmp_path / "archive")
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
