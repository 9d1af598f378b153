"""Converts journal entries to readable calls, with their requests, results and timing."""

from __future__ import annotations

import re
from bisect import bisect_left
from typing import Literal, TypedDict

from quiesce.participants.gym.protocol.loose_json import mappings
from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.http import sse
from quiesce.participants.gym.servers.program.program_journal import SHELL
from quiesce.participants.histories.messages import Message, without_base64
from quiesce.participants.histories.replies import body_text
from quiesce.participants.replay.journal import REPLY, STEP, Entry, Failure, Record

Kind = Literal["tool", "step", "command", "model"]
State = Literal["answered", "failed", "abandoned", "open"]
# a frame header in command output (sandbox/inside/shell.py)
_FRAME = re.compile(rb"(\w) (\d{1,9})\n")


class Call(TypedDict):
    """A recorded call that is not a turn.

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


class Times:
    """Computes when calls were made and how long they took, in seconds on the rollout's clock.

    That clock stops while the rollout is paused or saved. A journal records only when the loop
    received an event. A call is dated to the last event before it, so its duration includes what
    the loop computed in between. Programs have no times.
    """

    def __init__(self, journal: Record) -> None:
        events, begun = journal.events, journal.beginning
        self._known = bool(begun.seed)
        self._issued = [event.issued for event in events]
        self._at_s = [0.0, *((event.at_us - begun.at_us) / 1e6 for event in events)]
        heard = zip(events, self._at_s[1:], strict=True)
        self._heard_s = {event.number: at_s for event, at_s in heard if event.kind == REPLY}
        self.last_s = self._at_s[-1] if self._known else None

    def at_s(self, entry: Entry) -> float | None:
        """Return when the call was made, in seconds since the rollout began, if known."""
        return self._at_s[bisect_left(self._issued, entry.number)] if self._known else None

    def took_s(self, entry: Entry) -> float | None:
        """Return the seconds until the loop received the call's response, if known."""
        at_s, heard_s = self.at_s(entry), self._heard_s.get(entry.number)
        return None if at_s is None or heard_s is None else round(heard_s - at_s, 6)


def call_of(entry: Entry, body: str | None, times: Times) -> Call:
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
    if sse.looks_like_a_stream(reply.body):
        events = [event for event in sse.cut(reply.body) if mappings([sse.data_of(event)])]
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
