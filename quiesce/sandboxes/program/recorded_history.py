"""Matches a restored program's calls and commands to those in its saved journal. No I/O.

A handoff is possible only in the main conversation, which is the one that the program began with.
A handed-off program believes that it is in its first turn. That is harmless only if the program
has so far done nothing but answer the model.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from typing import Any

from quiesce.models.apis import replies
from quiesce.models.apis.requests import (
    Request,
    adds_an_instruction,
    texts_in,
    without_cache_marks,
)
from quiesce.storage.journal.journal import Entry, ReplayMismatch
from quiesce.storage.journal.program_journal import SHELL, ProgramJournal
from quiesce.util.json_values import mapping
from quiesce.util.reply import Reply

_SYSTEM = ("system", "developer")


class MainConversation:
    """Tracks a program's main conversation: the one it began with, not that of a sub-agent.

    Attributes:
        tip: The entry number of the newest call that allows a handoff.
        last: The entry number of the newest call of any conversation.
        summarized_at: The fewest messages at which the program has replaced its history with a
            summary, or None if it never has.
    """

    def __init__(self, journal: ProgramJournal) -> None:
        self._journal = journal
        self.tip = self.last = self._last_turn = 0
        self.summarized_at: int | None = None
        self.update()

    def update(self) -> None:
        """Read the journal's new model calls, to find the newest one of the main conversation.

        Side calls, such as those of sub-agents or for a title, are skipped.
        """
        journal = self._journal
        for number in journal.calls_after(self.last):
            if self.last and journal.entry(self.last).committed:
                self._last_turn = self.last
            self.last = number
            # Early calls without tools, such as for a title, are not the main conversation.
            if not self.tip or (journal.tools(number) and not journal.tools(self.tip)):
                self.tip = number
            elif journal.tools(number) != journal.tools(self.tip):
                continue
            elif journal.extends(number, self.tip):
                self.tip = number if self._only_answers(number) else self.tip
            elif self._follows_a_summary(number):
                length = journal.length(self.tip)
                self.tip, self.summarized_at = number, min(self.summarized_at or length, length)

    def _reply(self, number: int) -> Reply | None:
        """Return the successful reply of journal entry `number`, or None if it has none."""
        outcome = self._journal.entry(number).outcome if number else None
        return outcome if isinstance(outcome, Reply) and outcome.good else None

    def _only_answers(self, number: int) -> bool:
        """Return whether call `number` adds only tool results to the main conversation.

        Return False if the program continues after a final answer, or adds an instruction of its
        own. It is then in a later stage of its work, which a restarted process would not know of.
        """
        journal, reply = self._journal, self._reply(self.tip)
        if journal.tools(number) and reply is not None and not replies.calls_tools(reply):
            return False
        # A reminder in a system message does not change what the reply is for.
        items = [item for item in journal.items(number) if mapping(item).get("role") not in _SYSTEM]
        return not adds_an_instruction(items)

    def _follows_a_summary(self, number: int) -> bool:
        """Return whether this call continues the main conversation from a summary of it."""
        journal, summary = self._journal, self._reply(self._last_turn)
        if self._last_turn <= self.tip or summary is None or replies.calls_tools(summary):
            return False
        before, after = journal.items(self.tip), journal.items(number)
        text = "\n".join(texts_in(after))
        summarized = "\n".join(texts_in(journal.items(self._last_turn)))
        newest = _last_line(max(texts_in(mapping(before[-1]).get("content")), key=len, default=""))
        return (
            _system_prompt(journal.head(self.tip), before)
            == _system_prompt(journal.head(number), after)
            and _last_line(replies.text_in(summary)) in text
            and (newest in summarized or newest in text)
        )


def _system_prompt(head: dict[str, Any], items: Sequence[Any]) -> str:
    """Return the system prompt, which is the longest text before the conversation."""
    first = items[0] if mapping(items[0]).get("role") in _SYSTEM else None
    return max(texts_in([head, first]), key=len, default="")


def _last_line(text: str) -> str:
    """Return a summary's last non-empty line, by which later requests that quote it are found.

    XML tags are ignored, because programs strip them. An empty text gives a null character, which
    matches no request.
    """
    lines = [line.strip() for line in re.split(r"<[^<>]*>|\n", text)]
    return next(filter(None, reversed(lines)), "\0")


class RecordedHistory:
    """The recorded history that a restored program has yet to repeat.

    Args:
        entries: The journal's entries, as they were saved.
        open_calls: The entry numbers of the calls that were open at the save point.

    Attributes:
        left: The saved model calls that have not been repeated yet.
        last_command: The entry number of the last command that was answered from the record.
    """

    def __init__(
        self, journal: ProgramJournal, entries: Sequence[Entry], open_calls: Collection[int]
    ) -> None:
        self._journal, self._open_calls = journal, open_calls
        calls = [entry for entry in entries if entry.call is not None]
        self.left = [e for e in calls if e.number in open_calls or e.outcome is not None]
        self._side_calls = [
            entry
            for entry in calls
            if (entry.committed or entry.other_model) and not journal.tools(entry.number)
        ]
        self._commands = defaultdict[str, deque[tuple[int, bytes]]](deque)
        self.last_command = 0
        for entry in entries:
            if entry.server == SHELL and isinstance(entry.outcome, Reply):
                self._commands[entry.digest].append((entry.number, entry.outcome.body))

    @property
    def may_be_over(self) -> bool:
        """Whether the replay may be complete although some saved model calls were not repeated.

        A replay does not run shell commands again, so their model calls never arrive. The result is
        True if every remaining call may have come from a command.
        """
        left = [entry.number for entry in self.left]
        return all(self._journal.is_nested(at) and at not in self._open_calls for at in left)

    def command(self, digest: str) -> bytes | None:
        """Consume and return the next recorded output of this command, or None if none is left."""
        if not self._commands.get(digest):
            return None
        self.last_command, printed = self._commands[digest].popleft()
        return printed

    def replay(self, request: Request) -> Entry:
        """Consume and return the saved call that matches, or raise ReplayMismatch."""
        key, journal = request.key, self._journal
        alike = [entry for entry in self.left if entry.digest == key]
        # The first requests of sub-agents have the same key, so compare their contents too.
        if len({journal.end(entry.number) for entry in alike}) > 1:
            last = without_cache_marks(request.items[-1])
            same = [entry for entry in alike if journal.end(entry.number) == request.end]
            alike = same or [entry for entry in alike if journal.items(entry.number)[-1] == last]
        if not alike:
            raise ReplayMismatch(self._difference(request))
        self.left.remove(alike[0])
        return alike[0]

    def hand_off(self, request: Request) -> Entry | None:
        """Match a restarted program's first request to the call in flight at the save.

        The program gets that call's reply, and so skips the earlier turns. Return None for an
        unrelated request without tools, such as for a chat title. Raises ReplayMismatch.
        """
        [entry] = [entry for entry in self.left if entry.number in self._open_calls]
        journal, tools = self._journal, self._journal.tools(entry.number)
        if tools and not request.tools and not request.turns_after(0):
            return None
        if (request.path, request.tools) != (entry.route, tools) or not request.has_history:
            raise ReplayMismatch(
                f"the program calls {request.path} with the tools {request.tools}, but the saved "
                f"conversation uses {entry.route} with {tools}"
            )
        if MainConversation(journal).tip != entry.number:
            raise ReplayMismatch(
                f"the saved call {entry.call} is not part of the program's main conversation "
                "(the one that it began with), so a new process cannot continue from that call"
            )
        self.left.clear()
        return entry

    def side_call(self, request: Request) -> Entry | None:
        """Return the saved side call, such as for a title, that a restarted program repeats.

        Sending it to the model again would add a turn.
        """
        journal = self._journal
        if not request.tools and all(map(journal.tools, self._open_calls)):
            for entry in self._side_calls:
                if (entry.route, journal.end(entry.number)) == (request.path, request.end):
                    self._side_calls.remove(entry)
                    return entry
        return None

    def _difference(self, request: Request) -> str:
        """Describe a mismatch without quoting messages, since logs must hold no prompts (W29)."""
        entry = self.left[0]
        then = len(self._journal.items(entry.number)), self._journal.tools(entry.number)
        now = len(request.items), request.tools
        what = "{} messages and the tools {}"
        if (entry.route, then) == (request.path, now):
            return (
                "the program's request has different model replies in it than the saved call "
                f"{entry.call}"
            )
        return (
            f"the program calls {request.path} with {what.format(*now)}, but the saved call "
            f"{entry.call} went to {entry.route} with {what.format(*then)}"
        )
