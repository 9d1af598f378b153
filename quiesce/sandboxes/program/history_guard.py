"""Stops a restored program from showing the model a history that differs from the saved one.

This module does no I/O.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Any

from attrs import frozen

from quiesce.models.apis.requests import (
    Request,
    adds_an_instruction,
    normalized,
    texts_in,
)
from quiesce.sandboxes.program.recorded_history import MainConversation
from quiesce.storage.journal.journal import ReplayMismatch
from quiesce.storage.journal.program_journal import ProgramJournal

_WORD = re.compile(r"\w+(?:\.\d+)?|\W+")
_DIGIT = re.compile(r"\d")
SHORT_WORD = 5  # words up to this length also occur inside others by chance


@frozen
class _SeenRequest:
    """A request that the program has sent since it started.

    Attributes:
        head: The request's `head`, as the program sent it.
        number: The journal entry that holds what the model saw in its place.
    """

    head: dict[str, Any]
    number: int


class HistoryGuard:
    """Compares a restored program's requests with the saved ones.

    While they are equal, the restore has not affected the program, and all its requests pass. Once
    they differ, a request passes only if it cannot depend on the difference.

    Args:
        journal: The run's journal.
        saved: The journal in the snapshot, which is longer if the run has fallen back.
        same_files: Whether the replay shows the program each turn's files. If so, differing words
            that contain digits can only be noise, such as ids and durations.
    """

    def __init__(self, journal: ProgramJournal, saved: ProgramJournal, *, same_files: bool) -> None:
        self._journal, self._saved, self.same_files = journal, saved, same_files
        self._seen: dict[str, _SeenRequest] = {}  # by `Request.end`
        self._tips = set[str]()  # the newest request of each conversation
        self._differs = False
        self._noise: set[str] | None = set()  # the differing words; None if more than noise differs
        # Limits on the length of a handed-off history. The first always applies. The second applies
        # until the program repeats the detour, which is what the saved run did after it left its
        # main conversation at entry `_detour_after`.
        self._max_items = self._detour_items = math.inf
        self._detour_after = 0

    def record_match(self, request: Request, number: int) -> None:
        """Record that this request matches saved call `number`, and how the two differ."""
        journal = self._journal
        if (request.end, request.head) != (journal.end(number), journal.head(number)):
            self._differs, count = True, self._longest_seen_prefix(request)
            now = request.head, request.items[count:]
            then = journal.head(number), journal.items(number)[count:]
            words = _differing_words(now, then) if self._noise is not None else None
            self._noise = None if words is None or self._noise is None else self._noise | words
        self.sent(request, number)

    def hand_off(self) -> None:
        """Limit the conversation's length for a program that was resumed without a replay.

        Such a program has lost the earlier messages, so it underestimates the length and may
        summarize too late. The limit is the message count at which the saved run summarized or left
        its main conversation, if it did.
        """
        line = MainConversation(self._saved)
        self._max_items = line.summarized_at or math.inf
        if self._saved is not self._journal and line.tip != line.last:
            self._detour_after, self._detour_items = line.tip, self._saved.length(line.tip)

    def sent(self, request: Request, number: int) -> None:
        """Record that the program's request reached the model as journal entry `number`.

        When a later request continues this conversation, its earlier messages are replaced by the
        entry's, which are what the model saw.
        """
        count = self._longest_seen_prefix(request)
        if count and request.turns_after(count):
            self._tips.discard(request.prefixes[count - 1])
        self._seen[request.end] = _SeenRequest(request.head, number)
        self._tips.add(request.end)

    def corrected(self, request: Request) -> Request:
        """Return the request as the program would have sent it if it had never been restored.

        Earlier messages are replaced by those that the model saw. Raises ReplayMismatch if the
        right request cannot be known.
        """
        if not self._differs or request.body.get("previous_response_id"):
            return request
        count = self._longest_seen_prefix(request) if request.has_history else 0
        spliced = self._spliced(request, count)
        if count and self._is_next_turn(request, count):
            if self._was_sent(spliced):
                return spliced
            # A retry adds nothing, and a conversation that needs no splice equals the saved one.
            is_exact = count == len(request.items) or spliced.end == request.end
            if is_exact or not adds_an_instruction(spliced.items):
                self._check_length(request, spliced)
                return spliced
        elif self._was_sent(request):
            return request
        if self.same_files and self._noise is not None and not self._quotes_noise(spliced, count):
            return spliced
        raise ReplayMismatch(
            f"the program sent {len(request.items)} messages that are not simply its next turn (a "
            "summary or a sub-agent, for example). They cannot be used, because the restarted "
            "program's record of the turns before the restore differs from the saved one"
        )

    def _longest_seen_prefix(self, request: Request) -> int:
        """Return the length of the longest earlier request that this one begins with, or 0."""
        counts = range(len(request.items), 0, -1)
        return next((count for count in counts if request.prefixes[count - 1] in self._seen), 0)

    def _spliced(self, request: Request, count: int) -> Request:
        """Return the request with its first `count` items replaced by what the model saw."""
        if not count:
            return request
        seen = self._seen[request.prefixes[count - 1]]
        head = self._journal.head(seen.number) if request.head == seen.head else request.head
        return request.with_history(
            head, [*self._journal.items(seen.number), *request.items[count:]]
        )

    def _is_next_turn(self, request: Request, count: int) -> bool:
        """Return whether the request adds at most one turn to a conversation's latest request.

        `count` is the number of messages that the two requests share.
        """
        end = request.prefixes[count - 1]
        is_newest = end in self._tips and request.head == self._seen[end].head
        return is_newest and request.continues_from(count) and request.turns_after(count) <= 1

    def _was_sent(self, request: Request) -> bool:
        """Return whether the saved run sent the same request.

        The saved run may have left its main conversation, for example to start a sub-agent. A match
        after that point shows that the resumed program did so too, so `_check_length` stops
        requiring it.
        """
        number = self._saved.find(request)
        if number > self._detour_after:
            self._detour_items = math.inf
        return number > 0

    def _check_length(self, request: Request, spliced: Request) -> None:
        """Raise ReplayMismatch if a restarted program misses the point where it should summarize.

        That point is the message count at which the saved run summarized or left its conversation.
        `spliced` is `request` plus the earlier messages that the program lost in the restart.
        """
        length, limit = len(spliced.items), min(self._max_items, self._detour_items)
        if length > len(request.items) and length > limit:
            raise ReplayMismatch(
                f"the conversation has grown to {length} messages, but the restarted program "
                f"knows of only {len(request.items)}. The saved run summarized or left its "
                f"conversation at {limit} messages, and the restarted program would miss that "
                "point"
            )

    def _quotes_noise(self, spliced: Request, count: int) -> bool:
        """Return whether a request mentions an id or time that differs from the saved run's.

        `spliced` is the request with its first `count` messages replaced by the saved ones. Only
        its system fields and later messages are searched.
        """
        text = "\n".join(texts_in([spliced.head, spliced.items[count:]]))
        words = set(_WORD.findall(text))
        return any(
            word in (text if len(word) > SHORT_WORD else words) for word in self._noise or ()
        )


def _differing_words(now: Any, then: Any) -> set[str] | None:
    """Return the words, such as ids or times, in which request `now` differs from `then`.

    Each argument is a pair of system fields and messages. Return None if the difference is more
    than such noise: the word counts differ, or a differing word has no digit.
    """
    ours, saved = list(_words(*now)), list(_words(*then))
    if len(ours) != len(saved):
        return None
    pairs = {pair for pair in zip(ours, saved, strict=True) if pair[0] != pair[1]}
    is_noise = all(_DIGIT.search(word) for pair in pairs for word in pair)
    return {word for word, _ in pairs} if is_noise else None


def _words(head: Any, items: Any) -> Iterator[str]:
    """Yield the words and separators in a request's system fields and messages."""
    for text in texts_in([head, *map(normalized, items)]):
        yield from _WORD.findall(text)
