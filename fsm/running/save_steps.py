"""The steps of the SAVE table. `tables/save.py` has their order (specs/save.md)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from attrs import asdict

from quiesce.fsm.ports.outcome import Anchor, InvariantError, Skip, SkipReason
from quiesce.fsm.ports.participant import Attempt, Participant
from quiesce.fsm.ports.store import Draft, Fence, Publication
from quiesce.fsm.running.operation import (
    SLOW_STORE,
    HookFailed,
    NotPublished,
    Operation,
    TrainerMoved,
    classify_error,
    with_hard_timeout,
)
from quiesce.fsm.running.operation_steps import EngineContext, OperationSteps, ParticipantRelease
from quiesce.fsm.tables.save import SAVES
from quiesce.util.logs import logger

log = logger("quiesce.engine")

OUTDATED_S = 0.3  # A precopy that ended less than this long ago is not repeated.


async def call_before_pause(
    operation: Operation, hook: str, calls: Coroutine[Any, Any, None], limit_s: float
) -> None:
    """Await `calls`, which runs the participants' hook named `hook` before anything is paused.

    Raises:
        Skip: A call failed or took longer than `limit_s` (S7).
        InvariantError: A hook has a bug.
    """

    def too_late() -> Skip:
        who = operation.waited_for()
        return Skip(SkipReason.PARTICIPANT, f"{hook} took longer than {limit_s:g} s: {who}")

    try:
        await with_hard_timeout(calls, limit_s, partial(operation.left_behind, hook), too_late)
    except HookFailed as failed:
        if isinstance(failed.__cause__, Skip):
            raise failed.__cause__ from None
        _, cause = classify_error(hook, failed)
        if operation.bug is not None:
            raise InvariantError(str(cause)) from operation.bug
        raise Skip(SkipReason.PARTICIPANT, str(cause)) from failed


class SaveSteps(OperationSteps, tables=SAVES):
    """The steps of one save attempt."""

    def __init__(
        self,
        engine_context: EngineContext,
        operation: Operation,
        anchor: Anchor | None,
        last_saved: Fence | None = None,
    ) -> None:
        super().__init__(engine_context, operation)
        self.anchor, self.last_saved = anchor, last_saved
        self.is_periodic = False
        self.stays_paused = False
        self.draft: Draft | None = None
        self.publication: Publication | None = None
        self.releasing = ParticipantRelease(self, "resume")

    def hook_context(self, participant: Participant) -> Attempt:
        """Return the context to pass to this participant's hooks."""
        config, budget = self.engine_context.config, self.operation.budget
        return Attempt(
            participant.name,
            self.operation,
            self.draft,
            config.drain,
            "start_over" if budget else config.straggler,
            self.anchor,
            self.last_saved,
            releases_at_cut=config.release_at == "cut" and budget is None,
            answer_timeout_s=None if budget is None else budget.response_timeout_s,
            is_periodic=self.is_periodic,
            stays_paused=self.stays_paused,
            log_access=getattr(self.engine_context.store, "log_access", None),
        )

    async def preflight(self) -> None:
        """Call every `preflight` hook, then create the draft's folder. Nothing is paused yet.

        Raises:
            Skip: A hook or the store failed (S7).
            InvariantError: A hook has a bug.
            ValueError: The store has a snapshot that has not been restored.
        """
        limit_s = self.operation.within_budget_s(self.engine_context.config.prepare_timeout_s)
        calls = self.operation.callers_first(self.calling("preflight"))
        await call_before_pause(self.operation, "preflight", calls, limit_s)
        try:
            async with asyncio.timeout(limit_s):
                self.draft = await self.engine_context.store.begin(self.operation.fence)
        except TimeoutError as late:
            raise Skip(SkipReason.NO_ROOM, f"waited {limit_s:g} s for {SLOW_STORE}") from late
        except OSError as error:
            raise Skip(SkipReason.NO_ROOM, str(error)) from error

    async def precopy(self) -> None:
        """Have participants write what they can before the pause, to shorten it.

        A save with a deadline skips this step.
        """
        # a precopy shortens the pause, but lengthens the save
        if self.operation.budget is not None:
            return
        copy, now_s = self.calling("precopy"), asyncio.get_running_loop().time
        copied_at_s: dict[str, float] = {}

        async def first(participant: Participant) -> None:
            await copy(participant)
            copied_at_s[participant.name] = now_s()

        async def again(participant: Participant) -> None:
            if participant.repeats_precopy and now_s() > copied_at_s[participant.name] + OUTDATED_S:
                await copy(participant)

        await self.operation.callers_first(first)
        await self.operation.callers_first(again)

    async def pause(self) -> None:
        """Have all participants stop sending new work."""
        await self.operation.callers_first(self.calling("pause", needs_release=True))

    async def prepare(self) -> None:
        """Start renewing leases, and have all participants stop accepting new work."""
        self.renewal.start()
        await self.operation.callers_first(self.calling("prepare", needs_release=True))

    async def drain(self) -> None:
        """Wait until the state of every participant has stopped changing."""
        await self.operation.callers_first(self.calling("drain"))

    async def commit(self) -> None:
        """Call the `commit` hooks, which write the participants' files, and keep their facts."""
        await self.operation.callers_first(lambda participant: self.collect(participant, "commit"))

    async def cut(self) -> None:
        """Have participants write their state (`cut` hooks) while stored rollout data is locked.

        Afterwards, check that every participant has stayed paused.
        """
        async with self.engine_context.cutting, self._barrier():
            self._fix_anchor()
            before = self.engine_context.hold_offs
            await self.operation.callers_first(lambda participant: self.collect(participant, "cut"))
            # With a barrier, the trainer's changes already wait for the end of the cut.
            if self.engine_context.barrier is None and self.engine_context.hold_offs != before:
                raise TrainerMoved(
                    "the trainer entered hold_off() while the save was reading its state, "
                    "so that state may have changed"
                )
        # The check waits for Gym, so it runs outside the barrier (S3), and after the cut (S4).
        await self.renewal.check()

    async def seal(self) -> None:
        """Close the parts that are still open, write the manifest and make the draft durable."""
        await self.operation.exit_deferred()
        await self.engine_context.store.seal(self._draft(), await self._manifest_body())

    async def publish(self) -> None:
        """Give the snapshot its final name, or raise `NotPublished`."""
        self.publication = await self.engine_context.store.publish(self._draft())
        if not self.publication.published:
            why = (
                self.publication.why
                or "the unpublished folder was deleted before it could be renamed"
            )
            raise NotPublished(why)

    async def stay(self) -> None:
        """Keep all participants paused after the save, until `let_go` is set.

        Leases are renewed at once, to detect a participant that has resumed since its state was
        saved. The preceding steps ignore that case (S11).
        """
        await self.renewal.stop()
        self.renewal.start(at_once=True)
        await self.let_go.wait()

    async def resume(self) -> None:
        """Stop renewing leases, and let all paused participants continue."""
        await self.renewal.stop()
        await self.releasing.rounds()

    async def abort(self) -> None:
        """Release all participants, then discard the draft. No release waits for the disk (S6)."""
        try:
            await self.resume()
        finally:
            await self.discard()

    async def discard(self) -> None:
        """Delete the unpublished snapshot, if any. A disk error is only traced."""
        draft, self.draft = self.draft, None
        if draft is None:
            return
        with suppress(HookFailed):  # The save has already failed, and any bug has been recorded.
            await self.operation.exit_deferred(NotPublished("the save was aborted"))
        try:
            await self.engine_context.store.discard(draft)
        except OSError as error:
            # The folder stays unpublished either way, and the next start deletes it.
            self.operation.trace.add("note", "discard failed", error=repr(error))

    async def call_after_publish(self) -> None:
        """Call every `after_publish` hook. This is not a step, and failures are only logged."""
        for participant in self.operation.participants.values():
            limit_s = self.operation.within_budget_s(self.engine_context.config.resume_timeout_s)
            try:
                async with asyncio.timeout(limit_s):
                    await participant.after_publish(self.hook_context(participant))
            except Exception as error:  # noqa: BLE001  a participant can raise anything
                log.warning(
                    "The after_publish hook of %s failed: %r. The snapshot is valid",
                    participant.name,
                    error,
                )

    # -- helpers -------------------------------------------------------------------------------

    def _fix_anchor(self) -> None:
        """Record the trainer's current checkpoint as the one that the snapshot belongs to (R6).

        The checkpoint is looked up now, when the rollout data is captured, because the trainer may
        have written a new one while the save waited for rollouts to pause.
        """
        if self.engine_context.held_off:
            raise TrainerMoved(
                "the trainer was inside hold_off() when the save had to read its state"
            )
        anchor = self.engine_context.anchor()
        if anchor is None and self.anchor is not None:
            raise TrainerMoved(
                f"the trainer's checkpoint {self.anchor} is gone, and there is no newer "
                "checkpoint yet"
            )
        self.anchor = anchor

    def _draft(self) -> Draft:
        """Return the unpublished snapshot, which must exist by now."""
        assert self.draft is not None, "preflight makes the folder before any step runs"
        return self.draft

    @asynccontextmanager
    async def _barrier(self) -> AsyncIterator[None]:
        """Hold the lock that keeps rows from changing, if any, and trace the wait for it."""
        if self.engine_context.barrier is None:
            yield
            return
        begun_s = self.operation.trace.clock()
        async with self.engine_context.barrier():
            waited_s = self.operation.trace.clock() - begun_s
            self.operation.trace.add("note", "barrier", waited_s=waited_s)
            yield

    async def _manifest_body(self) -> dict[str, Any]:
        """Return the manifest's fields that the engine supplies to `Store.seal`."""
        return {
            "anchor": self.anchor,
            "topology": await self.operation.topology(),
            "formats": self.operation.formats,
            "facts": self.operation.public_facts(),
            "config": asdict(self.engine_context.config),
        }
