"""The gate of a Gym server, which handles the trainer's control messages (specs/hold.md).

A gate knows nothing about HTTP. It reaches its server's state only through a `Part`.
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

MAX_NAMES = 100  # the most blockers that one response lists
MAX_SHOWN = 80  # the most characters of a refused name that an error quotes
GIVE_UP_SHARE = 0.9  # share of prepare's timeout for stragglers; the rest is for responding (H8)
FENCE_PATIENCE_S = 5.0  # how long a restore waits for calls of runs that it will close (H8)
RECOUNT_S = 0.01  # counting thousands of blockers after each change would stall the server
M = TypeVar("M", bound=wire.Control)
Work = Callable[[M], Coroutine[Any, Any, wire.Report]]
_Write = Callable[[wire.Commit, Export, threading.Event], Coroutine[Any, Any, wire.Report]]


@frozen
class _Answer:
    """An operation of the current fence, recorded so that a retry gets the same response (H2)."""

    arguments: bytes
    task: asyncio.Task[wire.Report]


class Gate(Hold):
    """Holds and releases one server. `root` is the snapshot root as this server sees it."""

    def __init__(self, part: Part[Any], root: Path | str) -> None:
        super().__init__(part)
        self._instance = uuid4().hex  # lets the trainer detect a restart
        self.root = root_path(root)
        self._answers: dict[str, _Answer] = {}  # by event of HOLD
        self._give_up_at = math.inf
        place = placement.place_of(part.kind, placement.check_server(part.name))
        self._writer = Writer(self.root, place, part)
        self._syncing: dict[Fence, Syncing] = {}  # the background write of the last capture
        self._staged_lines: dict[str, SavedLines] = {}
        self._writing: asyncio.Task[wire.Report] | None = None

    def capabilities(
        self,
        mode: Literal["export", "stateless", "restart_only"],
        isolation: wire.Isolation,
        **more: Any,
    ) -> wire.Capabilities:
        """Describe the server. It always has one worker, because its state is in this process."""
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
        """Whether this hold leaves out stragglers instead of failing because of them."""
        return math.isfinite(self._give_up_at)

    # -- messages that do not change the hold --------------------------------------------------

    async def precopy(self, message: wire.Precopy) -> wire.Report:
        """Write and report what has changed, without a hold or a check of the fence (H11)."""
        self._lapse_if_due()
        if self.closed:
            raise self._wrong_phase("precopy")
        return self._report(await self._writer.ahead(message))

    async def check_root(self, message: wire.Control) -> wire.Report:
        """Raise unless this server can write to the same snapshot folder as the trainer."""
        await on_disk(check_root, self.root, message.fence)
        return self._report()

    def status(self) -> wire.Report:
        """Report the current phase and blockers. This needs no fence, and changes nothing."""
        self._lapse_if_due()
        return self._report(blockers=self.part.blockers() if self.closed else ())

    # -- messages that are meant to be repeated ------------------------------------------------

    async def drain(self, message: wire.Drain) -> wire.Report:
        """Wait up to `timeout_s` until no work is in flight."""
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
        """Extend the time the server may stay paused, and report if its state changed (S4)."""
        self._check("renew", message)
        self._renew(message.lease_s)
        return self.status()

    async def discard(self, message: wire.Discard) -> wire.Report:
        """Drop what is staged for rollouts that start over, or are unknown to the controller."""
        self._check("discard", message)
        self.part.discard(message.rollouts)
        return self._report()

    # -- messages whose response is recorded ---------------------------------------------------

    async def prepare(self, message: wire.Prepare) -> wire.Report:
        """Stop accepting new work. This responds at once, and `drain` does the waiting."""

        async def close(message: wire.Prepare) -> wire.Report:
            """Close the gate for a save, and set when to stop waiting for slow rollouts."""
            give_up_s = GIVE_UP_SHARE * message.timeout_s
            starts_over = message.straggler == "start_over"
            self._give_up_at = now_s() + give_up_s if starts_over else math.inf
            self.drain_mode = message.drain
            self._close(hold.PREPARE, message.lease_s)
            return evolve(self._report(), counts={wire.CAPTURES: 1})

        return await self._once("prepare", message, close)

    async def fence_off(self, message: wire.FenceOff) -> wire.Report:
        """Hold the server for a restore. This responds at once, and `drain` does the waiting (R4).

        That drain skips model calls and waits only briefly for others, because their callers may
        have died with the trainer.
        """

        async def close(message: wire.FenceOff) -> wire.Report:
            """Close the gate for a restore, and set when to stop waiting for open calls."""
            patience_s = min(FENCE_PATIENCE_S, GIVE_UP_SHARE * message.timeout_s)
            self._give_up_at, self.drain_mode = now_s() + patience_s, "none"
            self._close(hold.FENCE, message.lease_s)
            return self._report()

        return await self._once("fence", message, close, take_over=message.take_over)

    async def commit(self, message: wire.Commit) -> wire.Report:
        """Write and fsync the part, and respond with its files (H4).

        It writes only into the unpublished folder of this attempt (F5.4).
        """
        _check_folder(message)
        return await self._once("commit", message, partial(self._commit, self._writer.commit))

    async def capture(self, message: wire.Commit) -> wire.Report:
        """Commit, but respond as soon as the part is in memory, without its files (H23)."""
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
        """Release the hold after a save or an abort. After a restore, activate first (R1)."""

        async def resume(message: wire.Release) -> wire.Report:
            """Activate the restored state, if there is one, and reopen the gate."""
            if self.phase == hold.STAGED:
                staged = self.part._staged
                self.part.activate(message.fence.incarnation)
                self._writer.continue_from(self._staged_lines, staged)
            return await self._release(hold.RESUME)

        return await self._once("activate" if message.activate else "resume", message, resume)

    async def rollback(self, message: wire.Release) -> wire.Report:
        """Drop what is staged, and let the work from before the restore continue."""
        return await self._once("rollback", message, lambda _: self._release(hold.ROLLBACK))

    async def _once(
        self, name: str, message: M, work: Work[M], *, take_over: bool = False
    ) -> wire.Report:
        """Run an operation once per fence, and give a retry the same response (H2)."""
        self._admit(name, message, take_over=take_over)
        event = hold.MESSAGES[name].event
        # A retry may have another timeout, so that is not compared.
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
        """Run `work(message)`, or raise Refused if the message is no longer allowed."""
        self._check(name, message)  # a newer message may have arrived before this task began
        return await work(message)

    def _forget_failure(self, event: str, task: asyncio.Task[wire.Report]) -> None:
        """Drop the cached response of an operation that failed, so a retry runs it again."""
        known = self._answers.get(event)
        failed = task.cancelled() or task.exception() is not None
        if failed and known is not None and known.task is task:
            del self._answers[event]

    def _adopt(self, fence: Fence) -> None:
        """Switch to a newer fence, ending any older pause and dropping cached responses."""
        super()._adopt(fence)
        self._answers.clear()

    # -- the work ------------------------------------------------------------------------------

    async def _wait_for_quiet(self, message: wire.Drain) -> Sequence[str]:
        """Wait until the server is quiet or the timeout ends, and return the current blockers."""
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
        """Return the work that is still in flight, after leaving out stragglers if that is due."""
        blockers = self.part.blockers()
        if blockers and now_s() >= self._give_up_at:
            self.part.give_up()
            return self.part.blockers()
        return blockers

    async def _capture(
        self, message: wire.Commit, export: Export, stop: threading.Event
    ) -> wire.Report:
        """Serialize the export and return its report, while it is written in the background."""
        report, syncing = await self._writer.capture(message, export, stop)
        self._syncing = {message.fence: syncing}
        return evolve(
            report, counts=report.counts | {wire.LEDGERS: int("ledger" in export.records)}
        )

    async def _commit(self, write: _Write, message: wire.Commit) -> wire.Report:
        """Export the server's state, save it with `write`, and mark the save as committed."""
        export = self.part.export(message)
        self.moved = False
        self._writing = task = asyncio.create_task(write(message, export, self._over))
        report = await task
        self._must_stand(message)
        self._machine.fire(hold.COMMIT)
        return self._report(report)

    async def _stage(self, message: wire.Stage) -> wire.Report:
        """Read the server's state from a snapshot, and set it aside until it is activated."""
        checked, lines = await on_disk(
            read_part, self.root, message, self.part.kind, self.part.name, self.part.check
        )
        self._must_stand(message)
        report, self._staged_lines = self.part.stage(checked), lines
        self._machine.fire(hold.STAGE)
        return self._report(report)

    async def _release(self, event: str) -> wire.Report:
        """Reopen the gate by this state machine event, and wait for any write to end."""
        writing = self._writing
        counts, self._staged_lines = self._waits() if self.closed else {}, {}
        if not self._ended_by:
            self._let_go(event)
        report = evolve(self._report(), counts=counts)
        if writing is not None:  # rollouts resume at once, but the response waits (H4)
            await asyncio.wait([writing])
        return report

    def _must_stand(self, message: wire.Control) -> None:
        """Raise `Refused` if the message's hold has ended, as it may have during an await."""
        self._check("renew", message)

    def _report(
        self, given: wire.Report | None = None, blockers: Sequence[str] = ()
    ) -> wire.Report:
        """Return `given`, or a new report, with the gate's current state and these blockers."""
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
    """Raise Refused unless the commit names the unpublished folder of its own save."""
    if not names.is_draft_of(message.fence, message.folder):
        raise Refused(
            wire.BAD_REQUEST,
            f"folder: {message.folder[:MAX_SHOWN]!r} is not the unpublished folder of "
            f"{message.fence}: send the name that the store gave it",
        )
