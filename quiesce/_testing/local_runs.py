"""The subprocess that runs `check_local_loop`.

It only imports the user's module. Each run happens in a fork of it, which has no more state than a
process that was restarted after a crash.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import pickle
import random
import reprlib
import signal
import sys
import traceback
import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial, wraps
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar
from unittest import mock

from attrs import evolve, frozen

from quiesce.participants.local import pickles
from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import Appended, Change, LocalHistory, Truncated
from quiesce.participants.local.history_store import HistoryStore
from quiesce.participants.local.playing import play
from quiesce.participants.local.run import LiveSession, SessionCall
from quiesce.storage.journal.pickled import pickles_in

T = TypeVar("T")
Loop = Callable[[], Awaitable[Any]]
GROUP, NAME = "check", "check/0"


class _RunFailed(Exception):
    """A run in a forked process raised, timed out or died."""


@frozen
class RunResult:
    """The record of one run.

    Attributes:
        histories: The history after each call of a session.
        result: The loop's pickled result.
        new_calls: How many recorded calls were made instead of replayed.
        rerun: Whether saved calls of a session were made again.
    """

    history: LocalHistory
    histories: list[LocalHistory]
    result: bytes
    new_calls: int
    rerun: bool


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


def run(loop: Loop, saved: LocalHistory | None) -> RunResult:
    """Play the loop to its end, from `saved` or from scratch, and return the record of the run."""

    async def main() -> RunResult:
        store = StateRecorder(saved)
        result = pickles.dumps(await play(store, GROUP, 0, loop), {})
        rerun = store.counts()["sessions_rerun"] > 0
        return RunResult(store.current, store.histories, result, store.new_calls, rerun)

    return asyncio.run(main())


def in_fork(function: Callable[[], T], limit_s: float) -> T:
    """Call the function in a fork, then kill the fork's process group.

    Raises:
        _RunFailed: The function raised or timed out, or its process died.
    """

    def child(pipe: Connection) -> None:
        """Start a new process group, call the function, and send back its result or error."""
        os.setsid()
        try:
            pipe.send(function())
        except Exception:  # noqa: BLE001  the author's code may raise anything
            pipe.send(_RunFailed(traceback.format_exc(limit=-3)))

    receiving, sending = multiprocessing.Pipe(duplex=False)
    if not (pid := os.fork()):
        try:
            child(sending)
        finally:
            os._exit(0)
    sending.close()
    try:
        if not receiving.poll(limit_s):
            raise _RunFailed(f"it did not end within {limit_s:g} s")
        answer: T | _RunFailed = receiving.recv()
    except EOFError:
        raise _RunFailed("the loop's process ended before it reported a result") from None
    finally:
        for kill in (os.killpg, os.kill):
            with suppress(ProcessLookupError):
                kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        receiving.close()
    if isinstance(answer, _RunFailed):
        raise answer
    return answer


def judge(reference: RunResult, restored_run: RunResult) -> tuple[str, str]:
    """Compare a restored run with the uninterrupted run `reference`.

    Returns:
        "exact", "started over" or "wrong", and the reason, which may be "".
    """
    if restored_run.history.started_over:
        return "started over", restored_run.history.started_over
    problem = next(_other_replies(reference.history, restored_run.history), "")
    if not problem and restored_run.new_calls > reference.new_calls - reference.history.call_count:
        problem = "the model gets a request that the undisturbed run did not send"
    if problem := problem or _difference("the result", restored_run.result, reference.result):
        return "wrong", problem
    reasons = [saved.rerun for saved in restored_run.history.states.values() if saved.rerun]
    return "exact", f"its calls were made again, because {reasons[0]}" if restored_run.rerun else ""


def _with_sessions_of(earlier: LocalHistory, reference: LocalHistory) -> LocalHistory:
    """Return the history `reference` with its environments rewound to their state in `earlier`."""
    calls = earlier.session_calls
    truncated = reference.after(
        Truncated(name, len(calls.get(name, ()))) for name in reference.states
    )
    return evolve(truncated, states=earlier.states)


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


def main() -> None:
    """Test the agent loop pickled on stdin, by restoring it after each environment call.

    The command's arguments are the JSON file for the results, and each run's time limit in seconds.
    """
    path, limit_s = Path(sys.argv[1]), float(sys.argv[2])
    generators = SharedGenerators()  # before the user's module can import the unpatched `seed`
    loop: Loop = pickle.load(sys.stdin.buffer)

    def undisturbed() -> tuple[RunResult, bool]:
        """Run the loop without a restore. Also return whether it seeded a global generator."""
        generators.control(is_seeded=False)
        return run(loop, None), generators.are_seeded

    try:
        reference, is_seeded = in_fork(undisturbed, limit_s)
    except _RunFailed as failure:
        sys.exit(f"The loop fails without any restore: {failure}")
    if not reference.history.calls and not reference.histories:
        sys.exit("The loop saves nothing. Use `recorded` and `checkpointed` in it.")

    def restored(earlier: LocalHistory) -> tuple[str, str]:
        """Finish the loop from these sessions, and return the verdict and its reason."""
        generators.control(is_seeded=is_seeded)
        # All model replies are recorded, so a run that sends a new request has diverged.
        return judge(reference, run(loop, _with_sessions_of(earlier, reference.history)))

    verdicts = []
    for earlier in reference.histories or [reference.history]:
        calls = sum(map(len, earlier.session_calls.values()))
        try:
            verdicts.append((calls, *in_fork(partial(restored, earlier), limit_s)))
        except _RunFailed as failure:
            verdicts.append((calls, "wrong", f"the restored loop failed: {failure}"))
    path.write_text(json.dumps(verdicts))


if __name__ == "__main__":
    main()
