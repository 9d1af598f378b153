"""The runs of `check_local_loop`, each of which has a fork of its own."""

from __future__ import annotations

import asyncio
import os
import pickle
import random
import reprlib
import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import wraps
from importlib import import_module
from typing import Any
from unittest import mock

from attrs import frozen

from quiesce.checks.driver import Compared
from quiesce.checks.loop_check.report import EXACT, STARTED_OVER, Verdict
from quiesce.participants.local import pickles
from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import Appended, Change, LocalHistory
from quiesce.participants.local.history_store import HistoryStore
from quiesce.participants.local.playing import play
from quiesce.participants.local.run import LiveSession, SessionCall
from quiesce.storage.journal.pickled import pickles_in

Loop = Callable[[], Awaitable[Any]]
GROUP, NAME = "check", "check/0"


@frozen
class RunResult:
    """The record of one run.

    Attributes:
        histories: The history after each call of a session.
        result: The loop's pickled result.
        new_calls: How many recorded calls were made instead of replayed.
        rerun: Whether saved calls of a session were made again.
        is_seeded: Whether the loop seeds a global generator.
    """

    history: LocalHistory
    histories: list[LocalHistory]
    result: bytes
    new_calls: int
    rerun: bool
    is_seeded: bool


class StateRecorder(HistoryStore):
    """A store for one rollout that records every state of its sessions."""

    def __init__(self, saved: LocalHistory | None) -> None:
        super().__init__(catch_up_timeout_s=1.0)
        self._take([saved] if saved else [], Schedule())
        self.histories: list[LocalHistory] = []
        self.new_calls = 0

    @property
    def current(self) -> LocalHistory:
        """The current history of the only rollout."""
        return self._histories[NAME]

    async def add(self, name: str, changes: Sequence[Change]) -> None:
        """Apply the changes one by one, noting the history whenever a session changes."""
        for change in changes:
            await super().add(name, [change])
            if isinstance(change, Appended) and change.session:
                self.histories.append(self.current)

    async def ask(
        self, name: str, changes: Sequence[Change], call: str = "", ticket: str = ""
    ) -> bool:
        """Count a real, not replayed, call of the rollout `name`. Return whether it may proceed."""
        self.new_calls += 1
        return await super().ask(name, changes, call, ticket)


class SharedGenerators:
    """Gives each new call of a session the same global random numbers in every run.

    A rollout that seeds these generators relies on their state, so they are then left alone.
    """

    def __init__(self) -> None:
        modules: list[Any] = [random]
        with suppress(ImportError):
            modules.append(import_module("numpy.random"))
        self._seeds = [module.seed for module in modules]
        self.are_seeded = False
        for module in modules:
            module.seed = self._noticing(module.seed)

    def _noticing(self, seed: Callable[..., None]) -> Callable[..., None]:
        """Wrap a function such as `random.seed`, to record in `are_seeded` that it was called."""

        @wraps(seed)
        def noticed(*args: Any, **kwargs: Any) -> None:
            """Note that the rollout seeds a global generator, and seed it."""
            self.are_seeded = True
            seed(*args, **kwargs)

        return noticed

    def control(self, *, is_seeded: bool) -> None:
        """Make the global random generators repeatable, by seeding them at each environment call.

        Call this once in each forked process.

        Args:
            is_seeded: Whether the user's code seeds the generators. If so, calls do not reseed.
        """
        self.are_seeded = is_seeded
        for seed in self._seeds:
            seed()
        begin = LiveSession.begin

        def seeded(session: LiveSession, call: SessionCall) -> int:
            """Begin a session call, seeding the global generators by its position if new."""
            number = begin(session, call)
            if (place := session.place_of_new_call(number)) and not self.are_seeded:
                for seed in self._seeds:
                    seed(zlib.crc32(place.encode()))
            return number

        mock.patch.object(LiveSession, "begin", seeded).start()


class Runs:
    """The operations that the test calls in a fork."""

    def __init__(self, pickled: bytes) -> None:
        self._generators = SharedGenerators()  # before the user's module can import `seed`
        self._loop: Loop = pickle.loads(pickled)

    def start(self) -> None:
        os.setsid()  # The loop's processes then end with the fork.

    def run(self, saved: LocalHistory | None, is_seeded: bool) -> RunResult:
        """Play the loop to its end, from `saved` or from scratch."""
        self._generators.control(is_seeded=is_seeded)
        return asyncio.run(self._play(saved))

    async def _play(self, saved: LocalHistory | None) -> RunResult:
        store = StateRecorder(saved)
        result = pickles.dumps(await play(store, GROUP, 0, self._loop), {})
        rerun = store.counts()["sessions_rerun"] > 0
        seeded = self._generators.are_seeded
        return RunResult(store.current, store.histories, result, store.new_calls, rerun, seeded)

    def finish(
        self, saved: LocalHistory, is_seeded: bool, first: RunResult
    ) -> tuple[Verdict, str, Compared | None]:
        """Finish the loop from `saved`, and compare it with `first`, whose values load here."""
        restored = self.run(saved, is_seeded)
        if restored.history.started_over:
            return STARTED_OVER, restored.history.started_over, None
        problem = next(_other_replies(first.history, restored.history), "")
        # All model replies are recorded, so a run that sends a new request has diverged.
        if not problem and restored.new_calls > first.new_calls:
            problem = "the model gets a request that the undisturbed run did not send"
        problem = problem or _difference("the result", restored.result, first.result)
        reasons = [each.rerun for each in restored.history.states.values() if each.rerun]
        why = f"its calls were repeated, because {reasons[0]}" if restored.rerun else ""
        return EXACT, why, Compared(problem)


def _session_replies(history: LocalHistory) -> dict[str, list[tuple[str, bytes]]]:
    """Return the signature and the pickled reply of each call, by session."""
    by_session = defaultdict[str, list[tuple[str, bytes]]](list)
    for entry, pickled in pickles_in(history.journal):
        if entry.call is None and pickled is not None:
            by_session[entry.server].append((entry.digest.partition(" ")[0], pickled))
    return by_session


def _other_replies(reference: LocalHistory, restored_run: LocalHistory) -> Iterator[str]:
    """Describe each session call that differs between the uninterrupted and the restored run."""
    restored = _session_replies(restored_run)
    for name, expected in _session_replies(reference).items():
        kind, replies = name.partition(":")[0], restored.get(name, [])
        for number, (call, pickled) in enumerate(expected):
            what = f"call {number + 1}, {kind}.{call.partition(':')[0]},"
            if number >= len(replies) or replies[number][0] != call:
                yield f"{what} is not made as in the undisturbed run"
                return
            reply = replies[number][1]
            if problem := _difference(f"the reply of {what}", reply, pickled, is_reply=True):
                yield problem


class _Placeholders(dict[str, object]):
    """Supplies a placeholder for each object that a pickled reply refers to by name."""

    def __missing__(self, name: str) -> object:
        return f"<{name or 'the session'}>"


def _difference(what: str, data: bytes, expected: bytes, *, is_reply: bool = False) -> str:
    """Describe how two pickled values differ, or return "" if they are equal."""
    if data == expected:
        return ""
    ours, theirs = (pickles.loads(pickled, _Placeholders()) for pickled in (data, expected))
    if pickles.are_equal(ours, theirs, {}):
        return ""
    short = reprlib.Repr()
    short.maxlist = short.maxtuple = short.maxdict = 20
    short.maxstring = short.maxother = 120
    shown = [short.repr(value[0] if is_reply else value) for value in (ours, theirs)]
    return f"{what} is {shown[0]}, not {shown[1]}"
