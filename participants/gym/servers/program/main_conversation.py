"""Follows a program's main conversation, to find the calls that allow a handoff. No I/O.

The main conversation is the one that the program began with. A handed-off program believes that it
is in its first turn. That is harmless only at a call of the main conversation, and only if the
program has so far done nothing but answer the model (P7).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from quiesce.participants.gym.protocol.loose_json import mapping
from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program import replies
from quiesce.participants.gym.servers.program.program_journal import ProgramJournal
from quiesce.participants.gym.servers.program.requests import adds_an_instruction, texts_in

_SYSTEM = ("system", "developer")


class MainConversation:
    """A program's main conversation, as its journal shows it.

    Attributes:
        tip: The entry number of the newest call that allows a handoff.
        last: The entry number of the newest call of any conversation.
        summarized_at: The fewest messages at which the program has replaced its history with a
            summary, or None if it never has.
    """

    def __init__(self, talk: ProgramJournal) -> None:
        self._talk = talk
        self.tip = self.last = self._last_turn = 0
        self.summarized_at: int | None = None
        self.update()

    def update(self) -> None:
        """Process the calls that were made since the last update."""
        talk = self._talk
        for number in talk.calls_after(self.last):
            if self.last and talk.entry(self.last).committed:
                self._last_turn = self.last
            self.last = number
            # Early calls without tools, such as for a title, are not the main conversation.
            if not self.tip or (talk.tools(number) and not talk.tools(self.tip)):
                self.tip = number
            elif talk.tools(number) != talk.tools(self.tip):
                continue
            elif talk.extends(number, self.tip):
                self.tip = number if self._only_answers(number) else self.tip
            elif self._follows_a_summary(number):
                length = talk.length(self.tip)
                self.tip, self.summarized_at = number, min(self.summarized_at or length, length)

    def _reply(self, number: int) -> Reply | None:
        """Return the successful reply of journal entry `number`, or None if it has none."""
        outcome = self._talk.entry(number).outcome if number else None
        return outcome if isinstance(outcome, Reply) and outcome.good else None

    def _only_answers(self, number: int) -> bool:
        """Return whether this call adds nothing but results to the main conversation.

        A program that continues after a final answer, or adds an instruction of its own, has
        entered a phase that a new start would not be in.
        """
        talk, reply = self._talk, self._reply(self.tip)
        if talk.tools(number) and reply is not None and not replies.calls_tools(reply):
            return False
        # A reminder in a system message does not change what the reply is for.
        items = [item for item in talk.items(number) if mapping(item).get("role") not in _SYSTEM]
        return not adds_an_instruction(items)

    def _follows_a_summary(self, number: int) -> bool:
        """Return whether this call continues the main conversation from a summary of it."""
        talk, summary = self._talk, self._reply(self._last_turn)
        if self._last_turn <= self.tip or summary is None or replies.calls_tools(summary):
            return False
        before, after = talk.items(self.tip), talk.items(number)
        text = "\n".join(texts_in(after))
        summarized = "\n".join(texts_in(talk.items(self._last_turn)))
        newest = _last_line(max(texts_in(mapping(before[-1]).get("content")), key=len, default=""))
        return (
            _system(talk.head(self.tip), before) == _system(talk.head(number), after)
            and _last_line(replies.text_in(summary)) in text
            and (newest in summarized or newest in text)
        )


def _system(head: dict[str, Any], items: Sequence[Any]) -> str:
    """Return the system prompt, which is the longest text before the conversation."""
    first = items[0] if mapping(items[0]).get("role") in _SYSTEM else None
    return max(texts_in([head, first]), key=len, default="")


def _last_line(text: str) -> str:
    """Return the last non-empty line, ignoring tags, which programs strip from a summary.

    For an empty text, return a null character, which no request quotes.
    """
    lines = [line.strip() for line in re.split(r"<[^<>]*>|\n", text)]
    return next(filter(None, reversed(lines)), "\0")
