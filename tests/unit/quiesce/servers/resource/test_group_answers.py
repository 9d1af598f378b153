"""What a stateless tool logs of a group's calls, and what a repeated call then gets."""

import asyncio
from functools import partial

import pytest

from quiesce.participants.data_plane.log_lines import head_of, parse_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import ends, recovery, wire, work
from quiesce.servers.resource import group_answers

NEW, OLD, MARKED = (b"new", False), (b"old", False), (b"new", True)


@pytest.fixture(autouse=True)
def _no_wait(monkeypatch):
    monkeypatch.setattr(group_answers, "QUIET_S", 0)


class Tool:
    """A tool's process, which has been sent the newest of these lines for each rollout."""

    def __init__(self, lines=()):
        self.lines = []
        sink = LogSink(self._write)
        self._answers = group_answers.GroupAnswers(self._app, sink, "judge", ["/search"])
        contents = (line.partition(b" ")[2] for line in lines)
        newest = {head_of(it).summary.key: bytes(parse_line(it).row) for it in contents}
        self._answers.load(b"\n".join(newest.values()).decode())

    async def _write(self, lines):
        self.lines += lines

    @staticmethod
    async def _app(scope, receive, send):
        if scope.get("meanwhile"):
            await scope["meanwhile"]()
        if scope["answer"] is not None:
            await receive()
            start = {"status": scope["status"], "headers": scope.get("reply_headers", [])}
            await send({"type": "http.response.start", **start})
            await send({"type": "http.response.body", "body": scope["answer"]})

    async def call(self, member, answer=None, *, repeats="", event="request", **scope):
        """Return the body and whether it is marked. Without an answer, the call stays open."""
        sent = []

        async def receive():
            return {"type": f"http.{event}"}

        async def send(message):
            sent.append(message)

        headers = {
            wire.ROLLOUT: f"r{member}",
            recovery.GROUP: "r0",
            recovery.UNANSWERED: scope.pop("name", "1-a"),
            recovery.REPEATS: repeats,
        }
        if scope.pop("is_cut_off", False):
            headers[recovery.CUT_OFF] = "yes"
        pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
        defaults = {"type": "http", "path": "/rank", "status": 200}
        scope = defaults | {"headers": pairs, "answer": answer} | scope
        await self._answers(scope, receive, send)
        if not sent:
            return None
        self.last_headers = dict(sent[0].get("headers", ()))
        return sent[1]["body"], recovery.OVERTAKEN.encode() in self.last_headers.values()

    async def logged(self):
        await self.call(0, path=recovery.ANSWERS_LOGGED)
        return self.lines

    async def repeat(self, member, **more):
        return await self.call(member, b"new", repeats="1-a", **more)


@pytest.mark.parametrize(
    ("first", "repeated"),
    [
        ({"answer": b"old"}, [MARKED, OLD]),
        ({"answer": b"ol", "event": "disconnect"}, [MARKED, MARKED]),
        ({"answer": b"x" * (group_answers.MAX_ANSWER_BYTES + 1)}, [MARKED, MARKED]),
        ({"answer": b'{"error": {"code": 502}}'}, [MARKED, MARKED]),
        ({"answer": b"Failed", "status": 500}, [MARKED, MARKED]),
        ({"answer": b"Invalid", "status": 422}, [MARKED, MARKED]),
        ({"answer": b"Busy", "status": 503}, [NEW, NEW]),
    ],
    ids=["whole", "cut off", "long", "error in the body", "error", "refusal", "busy"],
)
async def test_only_a_complete_success_is_given_again(first, repeated):
    tool = Tool()
    await tool.call(0)
    await tool.call(1, **first)
    restarted = Tool(await tool.logged())
    assert [await restarted.repeat(member) for member in (0, 1)] == repeated


async def test_a_call_that_begins_after_an_answer_is_not_marked():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    await tool.call(2)
    restarted = Tool(await tool.logged())
    assert [await restarted.repeat(member) for member in range(3)] == [MARKED, OLD, NEW]


async def test_a_call_to_a_path_that_only_reads_is_neither_logged_nor_marked():
    tool = Tool()
    await tool.call(0, path="/search")
    await tool.call(1, b"old", path="/search")
    assert await tool.logged() == []
    assert await tool.repeat(0, path="/search", is_cut_off=True) == NEW


@pytest.mark.parametrize(
    ("failure", "before", "after"),
    [
        ({"status": 429}, NEW, NEW),
        ({"status": 503}, MARKED, NEW),
        ({"reply_headers": [(ends.HEADER.encode(), b"tool_server")]}, MARKED, NEW),
        ({"status": 502, "reply_headers": [(wire.NO_REPLY.encode(), b"yes")]}, MARKED, NEW),
        ({"status": 502}, MARKED, MARKED),
        ({"answer": None}, MARKED, MARKED),
    ],
    ids=["rate limit", "busy", "outage", "unreachable", "gateway", "timeout"],
)
async def test_a_retry_is_marked_if_a_judge_may_have_had_its_first_try(failure, before, after):
    """A sibling is answered before or after the first try fails."""
    for is_before, retried in [(True, before), (False, after)]:
        tool = Tool()
        await tool.call(1)
        sibling = partial(tool.call, 1, b"old")
        meanwhile = sibling if is_before else None
        await tool.call(0, **{"answer": b"Later"} | failure, meanwhile=meanwhile)
        await sibling()
        assert await tool.call(0, b"new") == retried


@pytest.mark.parametrize("status", [429, 503])
async def test_a_try_that_is_turned_away_does_not_end_an_earlier_one(status):
    tool = Tool()
    await tool.call(0, b"Timed out", status=504)
    await tool.call(0, b"Later", status=status)
    await tool.call(1, b"old")
    assert await tool.call(0, b"new") == MARKED


async def test_a_retry_after_a_timeout_does_not_get_the_late_answer():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    assert await tool.call(1, b"new") == MARKED


async def test_a_logged_answer_says_for_how_long_the_tool_has_worked():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old", meanwhile=partial(asyncio.sleep, 0.001))
    restarted = Tool(await tool.logged())
    await restarted.repeat(1)
    worked_s, _ = work.decode(restarted.last_headers[work.HEADER.encode()].decode())
    assert worked_s > 0


async def test_a_lost_workers_call_is_marked_if_the_judge_still_has_it():
    tool = Tool()
    await tool.call(0)
    assert await tool.repeat(0) == MARKED


async def test_a_retry_after_a_broken_connection_gets_its_answer_or_is_marked():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    assert await tool.call(1, b"new", is_cut_off=True) == OLD
    assert await Tool().call(1, b"new", is_cut_off=True) == MARKED


@pytest.mark.parametrize("status", [200, 503])
async def test_a_call_stays_marked_however_often_it_is_repeated(status):
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    restarted = Tool(await tool.logged())
    await restarted.repeat(0, status=status)
    assert await restarted.repeat(0) == MARKED


async def test_a_member_that_was_refused_no_longer_waits():
    tool = Tool()
    await tool.call(0, b"Not found", status=404)
    await tool.call(1, b"old")
    assert await tool.logged() == []


@pytest.mark.parametrize(("name", "repeated"), [("2-a", OLD), ("1-b", MARKED)])
async def test_only_an_equal_request_gets_the_logged_answer(name, repeated):
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    assert await Tool(await tool.logged()).repeat(1, name=name) == repeated


async def test_a_write_that_is_cut_off_gives_no_member_its_answer_beside_an_unmarked_one():
    tool = Tool()
    others = partial(tool.call, 1, b"old", meanwhile=partial(tool.call, 2, b"old"))
    await tool.call(0, b"old", meanwhile=others)
    lines = await tool.logged()
    for count in range(len(lines) + 1):
        restarted = Tool(lines[:count])
        repeated = {await restarted.repeat(member) for member in range(3)}
        assert not repeated >= {OLD, NEW}
    assert repeated == {OLD}
