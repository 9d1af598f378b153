"""Presents a history as JSON data, turn by turn, showing only what is new in each turn."""

from __future__ import annotations

import contextlib
import json
import re
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, Literal, TypedDict

from quiesce.models.apis import api_of, replies, sse
from quiesce.models.apis.content import (
    Message,
    Repeat,
    message,
    text_of,
    value_of,
    without_base64,
)
from quiesce.models.apis.replies import Tokens, body_text
from quiesce.models.apis.requests import Request
from quiesce.participants.histories.history import History, turns_of
from quiesce.participants.histories.local_calls import as_model_request, with_json_replies
from quiesce.participants.histories.prompt_diff import Prompt, PromptDiff, PromptDiffer
from quiesce.storage.journal.inert_pickle import json_of_pickle
from quiesce.storage.journal.journal import REPLY, STEP, Entry, Failure, Record
from quiesce.storage.journal.program_journal import SHELL, ProgramJournal
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.storage.journal.values import without_pickle
from quiesce.util.json_values import mapping, mappings
from quiesce.util.reply import PICKLED, Reply

Kind = Literal["tool", "step", "command", "model"]
State = Literal["answered", "failed", "abandoned", "open"]
# a frame header in command output (sandbox/inside/shell.py)
_FRAME = re.compile(rb"(\w) (\d{1,9})\n")
SHORTEST_REPEAT = 80  # characters; shorter text is quicker to read than a reference to it
NO_JOURNAL = "This history has no calls: none were made or kept."
NO_REQUESTS = (
    "Only replies were recorded. An older release saved this rollout, or its agent server has "
    "record_requests=False."
)


# -- calls ---------------------------------------------------------------------------------------


class Call(TypedDict):
    """A recorded call other than a model call that generated a reply, such as a tool call.

    Calls of the kind "model" are those that failed, are open, or generated nothing. They have
    `messages` instead of a `request`, unless the same call was made again later.

    Attributes:
        number: Its position among all calls of the rollout, from 1.
        status: The HTTP status, or a command's exit status.
        request: The request body, or None if it was not recorded.
        result: The response, or the exception.
    """

    number: int
    kind: Kind
    server: str
    method: str
    route: str
    state: State
    status: int | None
    at_s: float | None
    took_s: float | None
    request: str | None
    messages: list[Message]
    result: str | None


class _Times:
    """Computes when calls were made and how long they took, in seconds on the rollout's clock.

    The entries of programs and local rollouts have their times. For an agent server's loop, the
    journal records only when it received an event. Such a call is dated to the last event before
    it, so its duration includes what the loop computed in between.
    """

    def __init__(self, journal: Record) -> None:
        events, begun = journal.events, journal.beginning
        self._has_event_times = bool(begun.seed)
        self._issued = [event.issued for event in events]
        self._at_s = [0.0, *((event.at_us - begun.at_us) / 1e6 for event in events)]
        delivered = zip(events, self._at_s[1:], strict=True)
        self._received_s = {event.number: at_s for event, at_s in delivered if event.kind == REPLY}
        times_s = [time_ms / 1000 for entry in journal.entries for time_ms in entry.times_ms]
        self.last_s = self._at_s[-1] if self._has_event_times else max(times_s, default=None)

    def at_s(self, entry: Entry) -> float | None:
        """Return when the call was made, in seconds since the rollout began, if known."""
        if entry.times_ms:
            return entry.times_ms[0] / 1000
        return (
            self._at_s[bisect_left(self._issued, entry.number)] if self._has_event_times else None
        )

    def took_s(self, entry: Entry) -> float | None:
        """Return the seconds until the loop received the call's response, if known."""
        if len(entry.times_ms) > 1:
            return (entry.times_ms[1] - entry.times_ms[0]) / 1000
        at_s, received_s = self.at_s(entry), self._received_s.get(entry.number)
        return None if at_s is None or received_s is None else round(received_s - at_s, 6)


def _readable_call(entry: Entry, body: str | None, times: _Times) -> Call:
    """Convert a journal entry and its request body to a readable `Call`."""
    kind, outcome = _kind(entry), entry.outcome
    status, result, good = None, None, outcome is not None and outcome.good
    if isinstance(outcome, Failure):
        result = f"{outcome.kind}: {outcome.message}"
    elif outcome is not None and kind == "command":
        status, result = _printed(outcome.body)
    elif outcome is not None:
        status, result = None if kind == "step" else outcome.status, _result(outcome)
    state: State = "open" if outcome is None else "answered" if good else "failed"
    return Call(
        number=entry.number, kind=kind, server=entry.server, method=entry.method,
        route=entry.route, state="abandoned" if entry.abandoned else state, status=status,
        at_s=times.at_s(entry), took_s=times.took_s(entry),
        request=body and without_base64(body), messages=[], result=result,
    )  # fmt: skip


def _kind(entry: Entry) -> Kind:
    """Classify a journal entry as a model call, shell command, recorded step or tool call."""
    if entry.call is not None:
        return "model"
    if (entry.server, entry.method) == (SHELL, "RUN"):
        return "command"
    return "step" if entry.server == STEP else "tool"


def _result(reply: Reply) -> str:
    """Return the response as text. A stream of one event, as MCP servers send, is unwrapped."""
    if PICKLED in reply.headers:
        match json_of_pickle(reply.body):
            case [value, error]:
                return json.dumps(value if error is None else error, ensure_ascii=False)
    if sse.looks_like_a_stream(reply.body):
        events = [event for event in sse.split_events(reply.body) if mappings([sse.data_of(event)])]
        if len(events) == 1:
            return body_text(sse.text_of(events[0]))
    return body_text(reply.body)


def _printed(frames: bytes) -> tuple[int | None, str]:
    """Return a command's exit status, if it exited, and its output."""
    status, output, at = None, bytearray(), 0
    while head := _FRAME.match(frames, at):
        at = head.end() + int(head[2])
        data = frames[head.end() : at]
        if head[1].isdigit():
            output += data
        elif head[1] == b"x" and re.fullmatch(rb"-?\d{1,9}", data):
            status = int(data)
    return status, without_base64(output.decode(errors="backslashreplace"))


# -- turns ---------------------------------------------------------------------------------------


class Turn(TypedDict):
    """One model response, and the calls that the loop made before the next one.

    Attributes:
        turn: The turn's number, from 1.
        messages: What is new in the request, or None if the request was not recorded.
        continues: The turn whose request this one builds on, or None for a new conversation.
        dropped: How many messages of that request, or lines of a text prompt, are gone or changed.
        tools: The names of the tools, or None if they are the same as in the turn that it
            continues.
        reply: One message for each choice.
        stop: Why the model stopped, in the API's own terms.
        given: Whether the response was supplied to a fork instead of generated.
        shared: Whether the turn is inherited from a fork's parent.
    """

    turn: int
    route: str
    at_s: float | None
    took_s: float | None
    tokens: Tokens
    messages: list[Message] | None
    continues: int | None
    dropped: int
    tools: list[str] | None
    reply: list[Message]
    stop: str | None
    given: bool
    shared: bool
    calls: list[Call]


class Branch(TypedDict):
    """A fork point, at which the rollout branched from `parent` after `turns` turns."""

    parent: str
    turns: int


class Conversation(TypedDict):
    """A readable history. Keys that `History` also has mean the same here.

    Attributes:
        began: When the rollout began, in UTC.
        took_s: The time until the last event that the loop received.
        notes: What is missing, and why.
        forks: Its fork points, oldest first.
        setup: The calls before the first turn.
    """

    rollout_id: str
    run: int
    task: Any
    end: str
    result: Any
    error: str | None
    traceback: str | None
    began: str | None
    took_s: float | None
    tokens: Tokens
    notes: list[str]
    forks: list[Branch]
    setup: list[Call]
    turns: list[Turn]


def tokens(history: History) -> Tokens:
    """Return the total token counts of all turns, without reading their requests."""
    return replies.total(map(_tokens, turns_of(_readable(history.journal))))


def _readable(journal: Record) -> Record:
    """Return the journal with a local rollout's pickled replies converted to JSON."""
    return with_json_replies(journal) if journal.kind == "local" else journal


def _tokens(entry: Entry) -> Tokens:
    """Return a turn's token counts, which are 0 if its response was supplied to a fork."""
    if entry.supplied:
        return Tokens(prompt=0, generated=0)
    return replies.tokens_in(_response_body(entry))


def _response_body(entry: Entry) -> bytes:
    """Return the body of a recorded call's response, or b"" if it got none."""
    return entry.outcome.body if isinstance(entry.outcome, Reply) else b""


def conversation(history: History) -> Conversation:
    """Return a history as a dict of readable turns, with the task, result and token counts.

    A request or reply in an unknown format appears as its text. The key `notes` lists anything that
    could not be read.
    """
    journal, reader = history.journal, _Reader(_readable(history.journal))
    reader.read()
    return Conversation(
        rollout_id=history.rollout_id, run=history.run,
        task=without_pickle(value_of(journal.task)) if journal.task else None,
        end=history.end, result=history.result, error=history.error,
        traceback=history.traceback or None,
        began=_start_time_iso(journal), took_s=reader.times.last_s,
        tokens=replies.total(turn["tokens"] for turn in reader.turns), notes=reader.notes,
        forks=[Branch(parent=fork.parent, turns=fork.turns) for fork in journal.forks],
        setup=reader.setup, turns=reader.turns,
    )  # fmt: skip


def _start_time_iso(journal: Record) -> str | None:
    """Return when the rollout began, as an ISO 8601 time in UTC, or None if that is unknown."""
    with contextlib.suppress(ValueError, OverflowError, OSError):
        if wall_us := journal.beginning.wall_us:
            return datetime.fromtimestamp(wall_us / 1e6, UTC).isoformat(timespec="seconds")
    return None


class _Reader:
    """Sorts a journal's entries into setup calls and turns, and notes what cannot be read."""

    def __init__(self, journal: Record) -> None:
        self._journal, self.times = journal, _Times(journal)
        self.notes, self.setup, self.turns = list[str](), list[Call](), list[Turn]()
        self._conversations, self._tools = (
            PromptDiffer(),
            dict[int | None, list[str]]({None: []}),
        )
        self._last = {entry.digest: entry.number for entry in journal.entries if entry.call}

    def read(self) -> None:
        """Fill `setup`, `turns` and `notes` from the journal."""
        entries = self._journal.entries
        if not entries:
            self.notes.append(NO_JOURNAL)
        elif not self._journal.task and not any(entry.request or entry.asked for entry in entries):
            self.notes.append(NO_REQUESTS)
        for entry, body in zip(entries, self._bodies(), strict=True):
            if entry.committed or entry.supplied:
                self.turns.append(self._turn(entry, body))
            else:
                calls = self.turns[-1]["calls"] if self.turns else self.setup
                calls.append(self._call(entry, body))

    def _bodies(self) -> Iterator[Any]:
        """Yield each entry's request: text for a loop, a dict for a program, or None."""
        journal, count = self._journal, 0
        of_program = journal.kind == "program"
        try:
            for body in (
                _program_requests(journal) if of_program else (b for _, b in requests_of(journal))
            ):
                yield body
                count += 1
        except (ValueError, TypeError) as error:
            self.notes.append(f"The requests from call {count + 1} on cannot be read: {error}")
            yield from [None] * (len(journal.entries) - count)

    def _request(self, body: Any) -> dict[str, Any]:
        """Return a request body, given as JSON text or a mapping, as a model API's request."""
        value = value_of(body) if isinstance(body, str) else body
        return as_model_request(value) if self._journal.kind == "local" else dict(mapping(value))

    def _call(self, entry: Entry, body: Any) -> Call:
        """Convert an entry that is not a turn, with its request body, to a readable `Call`."""
        call = _readable_call(entry, body if isinstance(body, str) else None, self.times)
        if entry.call is not None and (prompt := _prompt(entry, self._request(body))) is not None:
            call["request"] = None
            if self._last[entry.digest] == entry.number:
                call["messages"] = self._diff(prompt).messages
        return call

    def _turn(self, entry: Entry, body: Any) -> Turn:
        """Convert a finished model call to the next `Turn`, with only its new messages."""
        number, parsed = len(self.turns) + 1, replies.parsed(_response_body(entry))
        request = self._request(body)
        reply = replies.messages_in(parsed, _response_body(entry))
        if (prompt := _prompt(entry, request)) is not None:
            diff = self._diff(prompt)
            self._conversations.add(number, prompt, diff, reply, mapping(parsed).get("id"))
        else:
            diff = PromptDiff([message("request", text_of(body))] if body else [])
        tools = self._tools[number] = Request(entry.route, request, (), ()).tools
        return Turn(
            turn=number, route=entry.route,
            at_s=self.times.at_s(entry), took_s=self.times.took_s(entry), tokens=_tokens(entry),
            messages=None if body is None else diff.messages,
            continues=diff.continues, dropped=diff.dropped,
            tools=None if tools == self._tools[diff.continues] else tools,
            reply=reply, stop=replies.stop_of(parsed),
            given=entry.supplied, shared=entry.shared, calls=[],
        )  # fmt: skip

    def _diff(self, prompt: Prompt) -> PromptDiff:
        """Return what is new in the prompt, marking text that repeats a call's result."""
        diff = self._conversations.diff(prompt)
        since = [turn["calls"] for turn in self.turns[(diff.continues or len(self.turns)) - 1 :]]
        calls = [call for calls in since or [self.setup] for call in calls]
        for new_message in diff.messages:
            new_message["repeats"] = _repeat(new_message["text"], calls)
        return diff


def _program_requests(journal: Record) -> Iterator[dict[str, Any] | None]:
    """Yield a program's requests, as far as they were recorded. Raises ValueError if damaged."""
    program = ProgramJournal(journal)
    for entry in journal.entries:
        if entry.call is None:
            yield None
            continue
        name, items = api_of(_route_without_query(entry)).prompt, program.items(entry.number)
        prompt = items if name in ("messages", "input") else text_of(items)
        tools = [{"name": tool} for tool in program.tools(entry.number)]
        yield {**program.head(entry.number), name: prompt, "tools": tools}


def _prompt(entry: Entry, request: dict[str, Any]) -> Prompt | None:
    """Extract the prompt from a model call's request, or return None if it has none."""
    return Prompt.of(_route_without_query(entry), request)


def _route_without_query(entry: Entry) -> str:
    return entry.route.partition("?")[0]


def _repeat(text: str, calls: Sequence[Call]) -> Repeat | None:
    """Find the longest part of the message `text` that was copied from one of `calls`.

    The part may be a call's complete result, or one string inside a JSON result.
    """
    if len(text) < SHORTEST_REPEAT:
        return None
    found, parsed = list[Repeat](), value_of(text)
    for call in reversed(calls):
        number, result = call["number"], call["result"] or ""
        if (value := value_of(result)) == parsed:
            return Repeat(call=number, start=0, end=len(text))
        found += [
            Repeat(call=number, start=at, end=at + len(part))
            for part in map(str.strip, (result, *_nested_strings(value)))
            if len(part) >= SHORTEST_REPEAT and (at := text.find(part)) >= 0
        ]
    return max(found, key=lambda repeat: repeat["end"] - repeat["start"], default=None)


def _nested_strings(value: Any) -> Iterator[str]:
    """Yield every string in a JSON value at any depth, except the keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for member in value.values() if isinstance(value, dict) else value:
            yield from _nested_strings(member)
