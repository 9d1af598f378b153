"""The gate of one Gym server: what each message of the trainer does (specs/hold.md).

A gate knows nothing of HTTP, nor of what its server keeps: that is a `Part`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeVar
from uuid import uuid4

from attrs import evolve, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.tables import hold
from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.servers.hold.part import (
    Export,
    Part,
    SavedLines,
    check_root,
    on_disk,
    read_part,
)
from quiesce.participants.gym.servers.hold.state import Hold, now_s
from quiesce.participants.gym.servers.hold.writing import Syncing, Writer
from quiesce.storage.folder.location import root_path
from quiesce.storage.format import names
from quiesce.storage.format.jsontext import canonical

MAX_NAMES = 100  # blockers named in one answer
MAX_SHOWN = 80  # letters of a name that is refused
GIVE_UP_SHARE = 0.9  # of prepare's time; in the rest the answer has to arrive (H8)
FENCE_PATIENCE_S = 5.0  # with calls of runs that a restore is about to close (H8)
RECOUNT_S = 0.01  # counting thousands of blockers after each change would stall the server
M = TypeVar("M", bound=wire.Control)
Work = Callable[[M], Coroutine[Any, Any, wire.Report]]
_Write = Callable[[wire.Commit, Export, threading.Event], Coroutine[Any, Any, wire.Report]]


@frozen
class _Answer:
    """H2: an operation of the present fence, its arguments, and its answer to come."""

    arguments: bytes
    task: asyncio.Task[wire.Report]


class Gate(Hold):
    """Opens and closes one server. root: the snapshot root as this server sees it."""

    def __init__(self, part: Part[Any], root: Path | str) -> None:
        super().__init__(part)
        self._instance = uuid4().hex  # a server that was started again is another one
        self.root = root_path(root)
        self._answers: dict[str, _Answer] = {}  # by event of HOLD
        self._give_up_at = math.inf
        place = placement.place_of(part.kind, placement.check_server(part.name))
        self._writer = Writer(self.root, place, part)
        self._syncing: dict[Fence, Syncing] = {}  # of the last capture
        self._staged_lines: dict[str, SavedLines] = {}
        self._writing: asyncio.Task[wire.Report] | None = None

    def capabilities(
        self,
        mode: Literal["export", "stateless", "restart_only"],
        isolation: wire.Isolation,
        **more: Any,
    ) -> wire.Capabilities:
        """What the server says of itself. One worker: its state is in this process."""
        return wire.Capabilities(
            schema_version=wire.SCHEMA_VERSION,
            kind=self.part.kind,
            name=self.part.name,
            mode=mode,
            isolation=isolation,
            num_workers=1,
            phase=self.phase,
            instance=self._instance,
            live_runs=self.part.live_runs(),
            **more,
        )

    @property
    def gives_up(self) -> bool:
        """Does this hold end without those who do not come to rest?"""
        return math.isfinite(self._give_up_at)

    # -- messages that change no hold ----------------------------------------------------------

    async def precopy(self, message: wire.Precopy) -> wire.Report:
        """Write ahead, and say, what has changed (H11). It holds nobody and obeys no fence."""
        self._lapse_if_due()
        if self.closed:
            raise self._wrong_phase("precopy")
        return self._report(await self._writer.ahead(message))

    async def check_root(self, message: wire.Control) -> wire.Report:
        await on_disk(check_root, self.root, message.fence)
        return self._report()

    def status(self) -> wire.Report:
        """Where it stands. Changes nothing, whoever asks."""
        self._lapse_if_due()
        return self._report(blockers=self.part.blockers() if self.closed else ())

    # -- messages that are meant to be repeated ------------------------------------------------

    async def drain(self, message: wire.Drain) -> wire.Report:
        """Wait up to timeout_s until nothing moves."""
        self._check("drain", message)
        blockers: Sequence[str] = ()
        if not self.still:
            self.part.freeze()
            blockers = await self._wait_for_quiet(message)
        if not blockers and not self.still:
            self._machine.fire(hold.QUIET)
            self._turn()
        return self._report(blockers=blockers)

    async def renew(self, message: wire.Renew) -> wire.Report:
        """Prolong the lease; says whether anything moved (S4)."""
        self._check("renew", message)
        self._renew(message.lease_s)
        return self.status()

    async def discard(self, message: wire.Discard) -> wire.Report:
        """These rollouts are not continued: they start over, or nobody knows them."""
        self._check("discard", message)
        self.part.discard(message.rollouts)
        return self._report()

    # -- messages whose answer is recorded -----------------------------------------------------

    async def prepare(self, message: wire.Prepare) -> wire.Report:
        """Accept no new work. Answers at once; `drain` waits."""

        async def close(message: wire.Prepare) -> wire.Report:
            give_up_s = GIVE_UP_SHARE * message.timeout_s
            starts_over = message.straggler == "start_over"
            self._give_up_at = now_s() + give_up_s if starts_over else math.inf
            self.drain_mode = message.drain
            self._close(hold.PREPARE, message.lease_s)
            return evolve(self._report(), counts={wire.CAPTURES: 1})

        return await self._once("prepare", message, close)

    async def fence_off(self, message: wire.FenceOff) -> wire.Report:
        """Before a restore: hold what lives here. Answers at once; `drain` waits (R4). Not for the
        model, nor for long: whoever asked may have died with the trainer."""

        async def close(message: wire.FenceOff) -> wire.Report:
            patience_s = min(FENCE_PATIENCE_S, GIVE_UP_SHARE * message.timeout_s)
            self._give_up_at, self.drain_mode = now_s() + patience_s, "none"
            self._close(hold.FENCE, message.lease_s)
            return self._report()

        return await self._once("fence", message, close, take_over=message.take_over)

    async def commit(self, message: wire.Commit) -> wire.Report:
        """Write the part, fsynced, and answer with its files (H4): into the unpublished folder of
        this attempt, and no other (F5.4)."""
        _check_folder(message)
        return await self._once("commit", message, partial(self._commit, self._writer.commit))

    async def capture(self, message: wire.Commit) -> wire.Report:
        """Like `commit`, but respond as soon as the part is in memory, without its files (H23)."""
        _check_folder(message)
        return await self._once("commit", message, partial(self._commit, self._capture))

    async def sync(self, message: wire.Control) -> wire.Report:
        """Wait until the captured part is written and fsynced, and respond with its files."""
        if (syncing := self._syncing.get(message.fence)) is None:
            raise Refused(wire.INVALID_PHASE, f"{message.label} has no part on this server")
        return self._report(wire.Report("", files=await asyncio.shield(syncing)))

    async def stage(self, message: wire.Stage) -> wire.Report:
        """Read, check and stage the saved part. Nothing is activated (R1, H10)."""
        return await self._once("restore", message, self._stage)

    async def resume(self, message: wire.Release) -> wire.Report:
        """Let go: after a save or an abort; after a restore this activates (R1)."""

        async def resume(message: wire.Release) -> wire.Report:
            if self.phase == hold.STAGED:
                staged = self.part._staged
                self.part.activate(message.fence.incarnation)
                self._writer.continue_from(self._staged_lines, staged)
            return await self._release(hold.RESUME)

        return await self._once("activate" if message.activate else "resume", message, resume)

    async def rollback(self, message: wire.Release) -> wire.Report:
        """Drop what is staged, and let go on what lived."""
        return await self._once("rollback", message, lambda _: self._release(hold.ROLLBACK))

    async def _once(
        self, name: str, message: M, work: Work[M], *, take_over: bool = False
    ) -> wire.Report:
        self._admit(name, message, take_over=take_over)
        event = hold.MESSAGES[name].event
        # How long the sender waits is not part of what it asks for.
        arguments = canonical(strict.write(evolve(message, timeout_s=0.0)))
        known = self._answers.get(event)
        if known is None:
            task = asyncio.create_task(self._perform(name, message, work))
            task.add_done_callback(lambda task: self._forget_failure(event, task))
            self._answers[event] = known = _Answer(arguments, task)
        elif known.arguments != arguments:
            raise Refused(wire.CONFLICT, f"{name} was sent before with other arguments")
        return await asyncio.shield(known.task)

    async def _perform(self, name: str, message: M, work: Work[M]) -> wire.Report:
        self._check(name, message)  # before this task began, a newer message may have come
        return await work(message)

    def _forget_failure(self, event: str, task: asyncio.Task[wire.Report]) -> None:
        known = self._answers.get(event)
        failed = task.cancelled() or task.exception() is not None
        if failed and known is not None and known.task is task:
            del self._answers[event]

    def _adopt(self, fence: Fence) -> None:
        super()._adopt(fence)
        self._answers.clear()

    # -- the work ------------------------------------------------------------------------------

    async def _wait_for_quiet(self, message: wire.Drain) -> Sequence[str]:
        """What still moves at the end: it was counted just now."""
        end_s = now_s() + message.timeout_s
        while not self.still and (blockers := self._blockers()):
            at_s = now_s()
            if at_s >= end_s:
                return blockers
            self._stirred.clear()
            until_s = min(end_s, self._give_up_at) if at_s < self._give_up_at else end_s
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stirred.wait(), until_s - at_s)
            if len(blockers) > MAX_NAMES:
                await asyncio.sleep(RECOUNT_S)
            self._must_stand(message)
        return ()

    def _blockers(self) -> Sequence[str]:
        """What still moves, and is not given up."""
        blockers = self.part.blockers()
        if blockers and now_s() >= self._give_up_at:
            self.part.give_up()
            return self.part.blockers()
        return blockers

    async def _capture(
        self, message: wire.Commit, export: Export, stop: threading.Event
    ) -> wire.Report:
        report, syncing = await self._writer.capture(message, export, stop)
        self._syncing = {message.fence: syncing}
        return evolve(
            report, counts=report.counts | {wire.LEDGERS: int("ledger" in export.records)}
        )

    async def _commit(self, write: _Write, message: wire.Commit) -> wire.Report:
        export = self.part.export(message)
        self.moved = False
        self._writing = task = asyncio.create_task(write(message, export, self._over))
        report = await task
        self._must_stand(message)
        self._machine.fire(hold.COMMIT)
        return self._report(report)

    async def _stage(self, message: wire.Stage) -> wire.Report:
        checked, lines = await on_disk(
            read_part, self.root, message, self.part.kind, self.part.name, self.part.check
        )
        self._must_stand(message)
        report, self._staged_lines = self.part.stage(checked), lines
        self._machine.fire(hold.STAGE)
        return self._report(report)

    async def _release(self, event: str) -> wire.Report:
        writing = self._writing
        counts, self._staged_lines = self._waits() if self.closed else {}, {}
        if not self._ended_by:
            self._let_go(event)
        report = evolve(self._report(), counts=counts)
        if writing is not None:  # H4: the rollouts go on, this answer waits
            await asyncio.wait([writing])
        return report

    def _must_stand(self, message: wire.Control) -> None:
        """After waiting: is this still the hold that the message belongs to?"""
        self._check("renew", message)

    def _report(
        self, given: wire.Report | None = None, blockers: Sequence[str] = ()
    ) -> wire.Report:
        return evolve(
            given or wire.Report(phase=self.phase),
            phase=self.phase,
            fence=self.fence,
            instance=self._instance,
            moved=self.moved,
            quiet=not blockers and not (self.closed and not self.still),
            blockers=tuple(map(self.part.waits_for, blockers[:MAX_NAMES])),
            blocker_count=len(blockers),
        )


def _check_folder(message: wire.Commit) -> None:
    if not names.is_draft_of(message.fence, message.folder):
        raise Refused(
            wire.BAD_REQUEST,
            f"folder: {message.folder[:MAX_SHOWN]!r} is not the unpublished folder of "
            f"{message.fence}: send the name that the store gave it",
        )
