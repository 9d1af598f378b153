"""Marks a run whose prompt quotes a text that only other runs were given, and those runs.

This finds a batcher of single prompts, however its followers wait. The leader's prompt quotes a
follower's task or what that has received, or a follower's prompt quotes the reply to the leader.
"""

from __future__ import annotations

import json
import weakref
from collections.abc import Iterator
from itertools import pairwise

from quiesce.replay.call_inputs import leaves
from quiesce.servers.agent.runs import LoopRun
from quiesce.util.reply import Reply

# Runs may come by the same text independently, but only by a short one.
DISTINCTIVE_CHARS = 64
MIN_TASK_CHARS = 12  # of a text in a task that can be quoted
MIN_WORDS = 5  # A shorter text, such as an answer or a name, may occur in any passage.
FIRST_UNSPACED_CHAR = "\u0e00"  # From Thai on, each character counts as a word.
MIN_OWN_CHARS = 4  # of a text in its task that shows a prompt to be the sender's own
KEY_CHARS = 200  # A text is found by two adjacent words among its last characters.
SEARCHED_CHARS = 1 << 12  # at each end of a prompt
MAX_TEXTS_PER_KEY = 256
MAX_OUTCOMES = 4  # of a run's latest tool calls and steps
MAX_OUTCOME_BYTES = 1 << 16
SPARE_TEXTS = 1024  # how far the index may grow beyond twice its live texts
CHARS_PER_TEXT = 1024  # For that limit, a long text counts as several.


class TextIndex:
    """Finds the texts of a server's runs in a prompt, without searching for each of them."""

    def __init__(self) -> None:
        self.runs: weakref.WeakSet[Quotes] = weakref.WeakSet()
        # Most runs send their outcomes to the model at once, so those are never parsed.
        self.with_new_outcomes: weakref.WeakSet[Quotes] = weakref.WeakSet()
        self._keys: dict[str, int] = {}  # by text
        self._texts: dict[int, tuple[str, ...]] = {}  # by key, which is 0 for too few words
        self._size = 0
        self._limit = SPARE_TEXTS

    def add(self, text: str) -> None:
        if text in self._keys:
            return
        # A prompt may join other characters to the first word and the last.
        pairs = pairwise(text[-KEY_CHARS:].split()[1:-1])
        key = 0
        # Long words are rare, so few prompts have them by chance.
        for key in map(hash, sorted(pairs, key=lambda pair: -len(pair[0]) * len(pair[1]))):
            if key not in self._texts:
                break
        texts = self._texts.get(key, ())
        if len(texts) >= MAX_TEXTS_PER_KEY:
            del self._keys[texts[0]]
            texts = texts[1:]
        self._size += 1 + len(text) // CHARS_PER_TEXT
        self._keys[text] = key
        self._texts[key] = (*texts, text)

    def find(self, prompt: str) -> list[str]:
        ends = prompt
        if len(prompt) > 2 * SEARCHED_CHARS:
            ends = f"{prompt[:SEARCHED_CHARS]} {prompt[-SEARCHED_CHARS:]}"
        keys = self._texts.keys() & map(hash, pairwise(ends.split()))
        texts = (text for key in (0, *keys) for text in self._texts.get(key, ()))
        return [text for text in texts if text[-KEY_CHARS:] in ends and text in prompt]

    def forget_ended_runs(self) -> None:
        if self._size <= self._limit:
            return
        live = {text for run in self.runs if not run.is_over for text in run.texts()}
        kept = [text for text in self._keys if text in live]
        self._keys.clear()
        self._texts.clear()
        self._size = 0
        for text in kept:
            self.add(text)
        self._limit = 2 * self._size + SPARE_TEXTS


class Quotes:
    """The texts that one run was given, and the runs whose texts it has sent to the model."""

    def __init__(self, run: LoopRun, index: TextIndex) -> None:
        self._run = run
        self._index = index
        # Unlike sets and lists, these dicts and tuples give the garbage collector no work.
        self._task = dict.fromkeys(_texts_in(run.task, MIN_OWN_CHARS))
        self._replies: dict[str, bool] = {}  # whether another run's quote of it counts
        self._outcomes: tuple[bytes, ...] = ()  # since its last model call
        self._outcome_texts: dict[str, None] = {}
        self._cleared: dict[str, None] = {}  # the texts of others that it has too
        self._owners: dict[int, list[weakref.ref[Quotes]]] = {}  # by prompt, until its reply
        self._served: tuple[weakref.ref[Quotes], ...] = ()
        index.forget_ended_runs()
        index.runs.add(self)
        for text in self._task:
            if len(text) >= MIN_TASK_CHARS and _is_prose(text):
                index.add(text)

    @property
    def is_over(self) -> bool:
        return self._run.over

    @property
    def has_quotable_reply(self) -> bool:
        return any(self._replies.values())

    def has_task_of(self, other: Quotes) -> bool:
        any_sample = {"generation": 0}
        return bool(self._run.task | any_sample == other._run.task | any_sample)

    def texts(self) -> tuple[str, ...]:
        return (*self._task, *self._replies, *self._outcome_texts)

    def note_outcome(self, body: bytes) -> None:
        """Note the reply of a tool or a step."""
        if DISTINCTIVE_CHARS <= len(body) <= MAX_OUTCOME_BYTES:
            self._outcomes = (*self._outcomes, body)[-MAX_OUTCOMES:]
            self._index.with_new_outcomes.add(self)

    def note_request(self, prompt: int | None, text: str) -> None:
        """Check a prompt's text. `prompt` is its number, or None if it continues an own turn."""
        self._outcomes = ()
        self._outcome_texts.clear()
        if not text:
            return
        for each in self._index.with_new_outcomes:
            each._index_outcomes()
        self._index.with_new_outcomes.clear()
        for quote in self._index.find(text):
            if quote not in self._task and quote not in self._replies:
                self._check(quote, prompt, text)

    def note_reply(self, prompt: int, request: bytes, texts: list[str], *, is_turn: bool) -> None:
        for text in texts:
            # The reply may repeat a constant of the agent's code, which every run sends.
            counts = is_turn and len(text) >= DISTINCTIVE_CHARS and not _is_in(text, [request])
            self._replies[text] = counts
            if counts and _is_prose(text):
                self._index.add(text)
        owners = self._owners.pop(prompt, [])
        if is_turn:
            self._served += tuple(owners)
        if self._served and self._has_several_conversations:
            self._mark([each for owner in self._served if (each := owner())])
            self._served = ()

    @property
    def _has_several_conversations(self) -> bool:
        return self._run.scheduler.subtasks.has_several_conversations

    def _index_outcomes(self) -> None:
        bodies = () if self.is_over else self._outcomes
        self._outcomes = ()
        for body in bodies:
            try:
                value = json.loads(body)
            except (ValueError, RecursionError):
                value = body.decode(errors="replace")
            for text in filter(_is_prose, _texts_in(value, DISTINCTIVE_CHARS)):
                self._outcome_texts[text] = None
                self._index.add(text)

    def _check(self, quote: str, prompt: int | None, text: str) -> None:
        if quote in self._cleared:
            return
        leaders = []
        owners = []
        rest = text.replace(quote, "")
        for other in self._index.runs:
            is_reply = other._replies.get(quote, False)
            if not (is_reply or quote in other._task or quote in other._outcome_texts):
                continue
            if other.is_over:
                continue
            if is_reply and other._has_several_conversations:
                leaders.append(other)
            elif prompt is not None and self.may_ask_for(other, rest):
                owners.append(other)
        if not (leaders or owners):
            return
        if self._has_received(quote):
            self._cleared[quote] = None
        elif leaders:
            self._mark(leaders)
        elif prompt is not None:
            self._owners.setdefault(prompt, []).extend(map(weakref.ref, owners))

    def may_ask_for(self, other: Quotes, rest: str) -> bool:
        """Return whether a prompt may be another run's, given what it has besides their quote."""
        if other._run.scheduler.subtasks.root.open_calls:
            return False
        # Beside the sender's own task, the quote is just an example.
        return not any(text in rest for text in self._task if text not in other._task)

    def _has_received(self, quote: str) -> bool:
        if any(quote in text for text in (*self._task, *self._replies)):
            return True
        journal = self._run.journal
        outcomes = (entry.outcome for entry in journal.record().entries)
        bodies = (outcome.body for outcome in outcomes if isinstance(outcome, Reply))
        # `_task` lacks the task's keys, and some of its values if it has many.
        return _is_in(quote, [journal.task.encode(errors="replace"), *bodies])

    def _mark(self, others: list[Quotes]) -> None:
        """Mark these runs and this one, with their siblings, whose prompts look alike."""
        for each in self._index.runs:
            if not each.is_over and any(map(each.has_task_of, (self, *others))):
                each._run.note_shared_turn()


def _is_in(text: str, bodies: list[bytes]) -> bool:
    forms = {text, json.dumps(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1]}
    encoded = [form.encode(errors="replace") for form in forms]
    return any(form in body for body in bodies for form in encoded)


def _texts_in(value: object, min_chars: int) -> Iterator[str]:
    texts = (leaf.strip() for leaf in leaves(value) if isinstance(leaf, str))
    return (text for text in texts if len(text) >= min_chars)


def _is_prose(text: str) -> bool:
    """Return False for a label or an id. Some languages put no spaces between their words."""
    words = len(text.split(maxsplit=MIN_WORDS))
    if words < MIN_WORDS and not text.isascii():
        words += sum(char >= FIRST_UNSPACED_CHAR for char in text[:KEY_CHARS])
    return words >= MIN_WORDS
