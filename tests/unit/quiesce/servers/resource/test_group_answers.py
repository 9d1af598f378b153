"""What a stateless tool logs of a group's calls, and what a repeated call then gets."""

import asyncio
from functools import partial

import pytest

from quiesce.participants.data_plane.log_lines import head_of, parse_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import ends, recovery, wire, work
from quiesce.servers.resource import group_answers

NEW, OLD, ALONE = (b"new", False), (b"old", False), (b"new", True)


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
        """Return the body and whether it is overtaken. Without an answer, the call stays open."""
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
        ({"answer": b"old"}, [ALONE, OLD]),
        ({"answer": b"ol", "event": "disconnect"}, [ALONE, ALONE]),
        ({"answer": b"x" * (group_answers.MAX_ANSWER_BYTES + 1)}, [ALONE, ALONE]),
        ({"answer": b'{"error": {"code": 502}}'}, [ALONE, ALONE]),
        ({"answer": b"Failed", "status": 500}, [ALONE, ALONE]),
        ({"answer": b"Invalid", "status": 422}, [ALONE, ALONE]),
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


async def test_a_call_that_begins_after_an_answer_is_not_overtaken():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    await tool.call(2)
    restarted = Tool(await tool.logged())
    assert [await restarted.repeat(member) for member in range(3)] == [ALONE, OLD, NEW]


async def test_a_call_to_a_path_that_only_reads_is_neither_logged_nor_overtaken():
    tool = Tool()
    await tool.call(0, path="/search")
    await tool.call(1, b"old", path="/search")
    assert await tool.logged() == []
    assert await tool.repeat(0, path="/search", is_cut_off=True) == NEW


@pytest.mark.parametrize("failure", [{"status": 503}, {"status": 502}, {"answer": None}])
async def test_a_retry_without_a_lost_try_is_an_ordinary_call(failure):
    tool = Tool()
    await tool.call(1)
    await tool.call(0, **{"answer": b"Later"} | failure, meanwhile=partial(tool.call, 1, b"old"))
    assert await tool.call(0, b"new") == NEW


@pytest.mark.parametrize(
    ("failure", "repeated"),
    [
        ({"status": 429}, NEW),
        ({"status": 503}, ALONE),
        ({"reply_headers": [(ends.HEADER.encode(), b"tool_server")]}, ALONE),
        ({"status": 502, "reply_headers": [(wire.NO_REPLY.encode(), b"yes")]}, ALONE),
        ({"status": 502}, ALONE),
    ],
    ids=["rate limit", "busy", "outage", "unreachable", "gateway"],
)
async def test_a_lost_call_is_overtaken_if_a_judge_may_have_counted_it(failure, repeated):
    tool = Tool()
    await tool.call(1)
    await tool.call(0, b"Later", **failure, meanwhile=partial(tool.call, 1, b"old"))
    assert await tool.repeat(0) == repeated


async def test_only_an_overtaken_call_that_was_repeated_has_waited_in_vain():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    restarted = Tool(await tool.logged())
    await restarted.call(0, repeats="1-a")
    await restarted.call(2)
    asked = [(0, "1-"), (0, "2-"), (2, "1-"), (3, "1-")]
    verdicts = [await restarted.call(n, path=recovery.WAS_OVERTAKEN, name=it) for n, it in asked]
    assert [is_overtaken for _, is_overtaken in verdicts] == [True, False, False, False]


@pytest.mark.parametrize("status", [429, 503])
async def test_a_try_that_is_turned_away_does_not_end_an_earlier_one(status):
    tool = Tool()
    await tool.call(0, b"Timed out", status=504)
    await tool.call(0, b"Later", status=status)
    await tool.call(1, b"old")
    assert await tool.repeat(0) == ALONE


async def test_a_retry_after_a_timeout_does_not_get_the_late_answer():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    assert await tool.call(1, b"new") == NEW


async def test_a_logged_answer_says_for_how_long_the_tool_has_worked():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old", meanwhile=partial(asyncio.sleep, 0.001))
    restarted = Tool(await tool.logged())
    await restarted.repeat(1)
    worked_s, _ = work.decode(restarted.last_headers[work.HEADER.encode()].decode())
    assert worked_s > 0


async def test_a_lost_workers_call_is_overtaken_if_the_judge_still_has_it():
    tool = Tool()
    await tool.call(0)
    assert await tool.repeat(0) == ALONE


async def test_a_retry_after_a_broken_connection_gets_its_answer_or_is_overtaken():
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    assert await tool.call(1, b"new", is_cut_off=True) == OLD
    assert await Tool().call(1, b"new", is_cut_off=True) == ALONE


@pytest.mark.parametrize("status", [200, 503])
async def test_a_call_stays_overtaken_however_often_it_is_repeated(status):
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    restarted = Tool(await tool.logged())
    await restarted.repeat(0, status=status)
    assert await restarted.repeat(0) == ALONE


async def test_a_member_that_was_refused_no_longer_waits():
    tool = Tool()
    await tool.call(0, b"Not found", status=404)
    await tool.call(1, b"old")
    assert await tool.logged() == []


@pytest.mark.parametrize(("name", "repeated"), [("2-a", OLD), ("1-b", ALONE)])
async def test_only_an_equal_request_gets_the_logged_answer(name, repeated):
    tool = Tool()
    await tool.call(0)
    await tool.call(1, b"old")
    assert await Tool(await tool.logged()).repeat(1, name=name) == repeated


async def test_a_write_that_is_cut_off_gives_no_member_its_answer_beside_a_new_call():
    tool = Tool()
    others = partial(tool.call, 1, b"old", meanwhile=partial(tool.call, 2, b"old"))
    await tool.call(0, b"old", meanwhile=others)
    lines = await tool.logged()
    for count in range(len(lines) + 1):
        restarted = Tool(lines[:count])
        repeated = {await restarted.repeat(member) for member in range(3)}
        assert not repeated >= {OLD, NEW}
    assert repeated == {OLD}
