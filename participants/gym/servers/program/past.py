"""How a restored program gets back to its save point, and what the model then sees. No I/O."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from typing import Any, Literal

from attrs import frozen

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program.requests import (
    Request,
    prefixes_of,
    without_cache_marks,
)
from quiesce.participants.gym.servers.program.talk import SHELL, Talk
from quiesce.participants.replay.journal import Entry, ReplayMismatch

Way = Literal["replay", "handoff"]


class Past:
    """What a new start has yet to hear. entries: as they were saved. open_calls: the numbers of
    those at which the program waited."""

    def __init__(self, talk: Talk, entries: Sequence[Entry], open_calls: Collection[int]) -> None:
        self._talk, self._open_calls = talk, open_calls
        calls = [entry for entry in entries if entry.call is not None]
        self.left = [e for e in calls if e.number in open_calls or e.outcome is not None]
        self._commands = defaultdict[str, deque[bytes]](deque)
        for entry in entries:
            if entry.server == SHELL and isinstance(entry.outcome, Reply):
                self._commands[entry.digest].append(entry.outcome.body)

    @property
    def may_be_over(self) -> bool:
        """Commands may have made all calls that are left, and commands do not run again."""
        left = [entry.number for entry in self.left]
        return all(self._talk.is_nested(at) and at not in self._open_calls for at in left)

    def command(self, digest: str) -> bytes | None:
        """What the command printed, the next time that the saved run ran it."""
        return self._commands[digest].popleft() if self._commands.get(digest) else None

    def replay(self, request: Request) -> Entry:
        """P6: the saved call that this request is. Raises ReplayMismatch."""
        key, talk = request.key, self._talk
        alike = [entry for entry in self.left if entry.digest == key]
        if len({talk.end(entry.number) for entry in alike}) > 1:  # sub-agents begin alike
            last = without_cache_marks(request.items[-1])
            same = [entry for entry in alike if talk.end(entry.number) == request.end]
            alike = same or [entry for entry in alike if talk.items(entry.number)[-1] == last]
        if not alike:
            raise ReplayMismatch(self._difference(request))
        self.left.remove(alike[0])
        return alike[0]

    def hand_off(self, request: Request) -> Entry | None:
        """P7: the one open call, for the first request of the new conversation. None for one
        without tools beside it, such as for a title. Raises ReplayMismatch."""
        [entry] = [entry for entry in self.left if entry.number in self._open_calls]
        talk, tools = self._talk, self._talk.tools(entry.number)
        if tools and not request.tools and not request.turns_after(0):
            return None
        if (request.path, request.tools) != (entry.route, tools) or not request.has_history:
            raise ReplayMismatch(
                f"it asks {request.path} with the tools {request.tools}, and the saved history is "
                f"for {entry.route} with {tools}"
            )
        first = next(one.number for one in self.left if talk.tools(one.number) == tools)
        if talk.end(first) not in prefixes_of(talk.items(entry.number)):
            raise ReplayMismatch(f"{entry.call} is not of the conversation that it begins with")
        self.left.clear()
        return entry

    def _difference(self, request: Request) -> str:
        """Without the text of any message: logs are not for prompts (W29)."""
        entry = self.left[0]
        then = len(self._talk.items(entry.number)), self._talk.tools(entry.number)
        now = len(request.items), request.tools
        what = "{} messages and the tools {}"
        if (entry.route, then) == (request.path, now):
            return f"its request has other replies of the model in it than {entry.call} had"
        return (
            f"it asks {request.path} with {what.format(*now)}; {entry.call} asked {entry.route} "
            f"with {what.format(*then)}"
        )


@frozen
class _Splice:
    head: dict[str, Any]  # of the program's request
    number: int  # of the entry that it stands for


class Splices:
    """P7: the model sees exactly the saved history, whatever the restored program remembers."""

    def __init__(self, talk: Talk) -> None:
        self._talk = talk
        self._by_end: dict[str, _Splice] = {}

    def note(self, request: Request, number: int) -> None:
        """This request of the program stands for that saved one."""
        saved = self._talk.end(number), self._talk.head(number)
        if request.has_history and (self._by_end or (request.end, request.head) != saved):
            self._by_end[request.end] = _Splice(request.head, number)

    def applied(self, request: Request) -> Request:
        """With the saved history in place of the longest beginning that stands for one."""
        for count in range(len(request.items), 0, -1) if self._by_end else ():
            splice = self._by_end.get(request.prefixes[count - 1])
            if splice is not None and request.goes_on_from(count):
                unchanged = request.head == splice.head
                head = self._talk.head(splice.number) if unchanged else request.head
                items = [*self._talk.items(splice.number), *request.items[count:]]
                return request.with_history(head, items)
        return request
