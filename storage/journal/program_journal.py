"""A program's journal: its shell commands, and its model calls with requests stored as deltas."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Iterable
from typing import Any

from attrs import asdict, evolve, field, frozen, validators

from quiesce.models.apis.requests import (
    Request,
    prefixes_of,
    without_cache_marks,
)
from quiesce.storage.journal.journal import Entry, Journal, Record
from quiesce.util import strict
from quiesce.util.reply import call_number

SHELL = "shell"  # the `server` of entries that are shell commands
_REPLY_FORMAT = ("model", "stream", "stream_options")


@frozen
class ForkDetails:
    """What a fork at a model call needs.

    Attributes:
        save_point: The name under which the call's save point is retained, if it gets one.
        reply_format: The request's fields that decide the form of a supplied reply.
    """

    save_point: str = field(validator=validators.matches_re("[0-9a-f]+"))
    reply_format: dict[str, Any]


@frozen
class RequestDelta:
    """A request, stored in `Entry.asked` as its difference from an earlier one.

    Attributes:
        after: The number of the earlier entry, or 0.
        kept: How many leading items the request shares with that entry's request.
        items: The items that follow those.
        head: The request's `head`, or None if it equals that of the earlier request.
        tools: The names of the request's tools.
        nested: Whether a shell command was running, and so may have made the call.
        fork: None unless the server retains save points.
    """

    after: int
    kept: int
    items: list[Any]
    head: dict[str, Any] | None
    tools: list[str]
    nested: bool
    fork: ForkDetails | None = None


def _delta_of(entry: Entry) -> RequestDelta:
    return strict.read(RequestDelta, json.loads(entry.asked), f"the request of {entry.call}")


def fork_details(entry: Entry) -> ForkDetails | None:
    """Return what a fork at this entry needs, or None if it is not a forkable program's call."""
    return _delta_of(entry).fork if entry.asked else None


class ProgramJournal(Journal):
    """The recorded model calls and shell commands of a command-line agent.

    Unlike an agent loop, a program need not repeat its calls in order, so `RecordedHistory` looks
    them up. The constructor raises ValueError if the record's requests do not fit together.

    Args:
        elapsed_s: Returns the time on the rollout's clock.
    """

    def __init__(self, record: Record, elapsed_s: Callable[[], float] = lambda: 0.0) -> None:
        # A call without a reply is repeated as a new entry, with the same call id if that is free.
        entries = [evolve(e, abandoned=True) if e.outcome is None else e for e in record.entries]
        super().__init__(evolve(record, entries=tuple(entries), kind="program"))
        self.unreplayed, self._elapsed_s = 0, elapsed_s
        answered = [call_number(e.call) for e in entries if e.call and e.outcome is not None]
        self._calls = max(answered, default=0)
        self._requests: dict[int, RequestDelta] = {}
        self._prefixes: dict[int, tuple[str, ...]] = {}  # digests of the new items, by entry
        self._first: dict[str, int] = {}  # the entry that introduced each prefix digest
        for entry in entries:
            if entry.call is not None:
                self._index(entry.number, _delta_of(entry))

    def _timed(self, entry: Entry) -> Entry:
        """Add the present time to the entry, as its beginning or as its end."""
        return evolve(entry, times_ms=(*entry.times_ms, round(1000 * self._elapsed_s())))

    def _put(self, entry: Entry) -> None:
        """Replace the entry with the same number, adding its end time if it has just ended."""
        has_ended = entry.outcome is not None and len(entry.times_ms) == 1
        super()._put(self._timed(entry) if has_ended else entry)

    def begin_command(self, digest: str) -> Entry:
        """Add an entry for a shell command that is about to run."""
        self._put(entry := self._timed(self.issue(SHELL, "RUN", "", digest, model=False)))
        return entry

    def add_model_call(
        self, policy: str, request: Request, *, nested: bool, forkable: bool = False
    ) -> Entry:
        """Add an entry for a new model call to the server named `policy`.

        `nested` says that a shell command is running, and so may have sent the request.
        """
        kept = len(request.items)
        while kept and request.prefixes[kept - 1] not in self._first:
            kept -= 1
        after = self._first[request.prefixes[kept - 1]] if kept else 0
        head = None if after and self.head(after) == request.head else request.head
        items = list(map(without_cache_marks, request.items[kept:]))
        delta = RequestDelta(after, kept, items, head, request.tools, nested)
        entry = self.issue(policy, "POST", request.path, request.key, model=True)
        fields = asdict(delta, recurse=False, filter=lambda key, _: key.name != "fork")
        if forkable:
            reply_format = {key: request.body[key] for key in _REPLY_FORMAT if key in request.body}
            fields["fork"] = asdict(ForkDetails(secrets.token_hex(12), reply_format))
        entry = evolve(self._timed(entry), asked=json.dumps(fields, separators=(",", ":")))
        self._put(entry)
        self._index(entry.number, delta)
        return entry

    def _index(self, number: int, delta: RequestDelta) -> None:
        """Index an entry's request by its prefixes, so that later requests can build on it."""
        before = self._prefix(delta.after, delta.kept)
        self._requests[number], self._prefixes[number] = delta, prefixes_of(delta.items, before)
        self._first |= dict.fromkeys(self._prefixes[number], number)

    def _prefix(self, number: int, count: int) -> str:
        """Return the digest of the first `count` messages in the request of entry `number`.

        An entry stores only the messages that are new in it. Raise ValueError if message `count` is
        not one of those.
        """
        if not number and not count:
            return ""
        at = count - self._requests[number].kept if number in self._requests else 0
        if not 0 < at <= len(self._prefixes.get(number, ())):
            raise ValueError(
                f"a recorded request refers to item {count} of journal entry {number}, which the "
                "journal lacks"
            )
        return self._prefixes[number][at - 1]

    def end(self, number: int) -> str:
        """Return the digest of all messages in this entry's request."""
        delta, new = self._requests[number], self._prefixes[number]
        return new[-1] if new else self._prefix(delta.after, delta.kept)

    def length(self, number: int) -> int:
        """Return the number of items in this entry's request."""
        return self._requests[number].kept + len(self._requests[number].items)

    def extends(self, number: int, earlier: int) -> bool:
        """Return whether this entry's request begins with all items of the earlier one."""
        count = self.length(earlier)
        if count > self.length(number):
            return False
        while self._requests[number].kept >= count:
            number = self._requests[number].after
        return self._prefix(number, count) == self.end(earlier)

    def find(self, request: Request) -> int:
        """Return the number of the last entry whose request equals this one, or 0 if none does.

        Only the messages, the tool names and fields such as the system prompt are compared.
        """
        same = (number for number in reversed(self._requests) if self.end(number) == request.end)
        rest = request.head, request.tools
        return next((at for at in same if (self.head(at), self.tools(at)) == rest), 0)

    def calls_after(self, number: int) -> list[int]:
        """Return the entry numbers of the model calls that follow this entry."""
        return [at for at in range(number + 1, self.issued + 1) if at in self._requests]

    def tools(self, number: int) -> list[str]:
        """Return the names of the tools in this entry's request."""
        return self._requests[number].tools

    def is_nested(self, number: int) -> bool:
        """Return whether this model call came during a shell command, which may have sent it."""
        return self._requests[number].nested

    def head(self, number: int) -> dict[str, Any]:
        """Return the non-message fields that the model saw, such as the system prompt."""
        return next((a.head for a in self._ancestry(number) if a.head is not None), {})

    def items(self, number: int) -> list[Any]:
        """Return all messages of this entry's request, rebuilt from the stored deltas."""
        items: list[Any] = []
        for delta in reversed(list(self._ancestry(number))):
            items[delta.kept :] = delta.items
        return items

    def _ancestry(self, number: int) -> Iterable[RequestDelta]:
        """Yield this entry's request delta, and then each earlier one that it builds on."""
        while number:
            yield (delta := self._requests[number])
            number = delta.after
