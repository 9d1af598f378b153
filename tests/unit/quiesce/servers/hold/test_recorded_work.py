"""A repeat that gets a tool's recorded response reports the original call's time (H24)."""

import asyncio
from types import SimpleNamespace

import pytest

from quiesce.participants.gym.protocol import wire, work
from quiesce.servers.hold import model_users, timed_tool
from quiesce.servers.hold.codec_stalls import CodecStalls
from quiesce.servers.http.asgi import to_response
from quiesce.util.reply import Reply


async def report_of(app, *, reports_work=True):
    """Call the app in a new server, and return whether it reports any work, if it has a report."""
    sent = asyncio.Queue()
    gate = SimpleNamespace(is_held_by=lambda _: False, drain=None)
    users = model_users.ModelUsers(gate, [])
    scope = {"type": "http", "path": "/run", "headers": [(wire.ROLLOUT.encode(), b"p1_g0")]}
    tool = timed_tool.TimedTool(app, users, CodecStalls(), reports_work=reports_work, may_wait=bool)
    await tool(scope, None, sent.put)
    headers = dict((await sent.get())["headers"])
    assert work.RECORDED.encode() not in headers
    report = work.decode(headers.get(work.HEADER.encode(), b"").decode())
    return report and report[0] > 0


@pytest.mark.parametrize("status", [200, 204])
@pytest.mark.parametrize(
    ("reports_work", "is_group_answer", "reports"),
    [
        (True, False, [True, True]),
        (True, True, [None, False]),
        (False, False, [None, False]),
    ],
)
async def test_a_time_that_may_include_a_hold_is_not_charged(
    monkeypatch, status, reports_work, is_group_answer, reports
):
    recorded = []

    async def answers_group(*_):
        return is_group_answer

    async def app(scope, receive, send):
        await asyncio.sleep(0.001)
        recorded.append(Reply(status, await timed_tool.duration_headers(), b""))
        await to_response(recorded[0])(scope, receive, send)

    monkeypatch.setattr(timed_tool.TimedTool, "is_group_answer", answers_group)
    first = await report_of(app, reports_work=reports_work)
    assert [first, await report_of(to_response(recorded[0]), reports_work=reports_work)] == reports
