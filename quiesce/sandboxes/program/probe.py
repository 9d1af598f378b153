"""Repeats a program's turns without the model, to see whether they destroy its sandbox."""

from __future__ import annotations

import asyncio

from quiesce.models.apis.requests import Request
from quiesce.participants.gym.protocol import wire
from quiesce.sandboxes.backends.failures import MAX_IDLE_S
from quiesce.sandboxes.program.attempt import ProgramAttempt
from quiesce.sandboxes.program.budget import OwnLimits
from quiesce.sandboxes.program.runs import ProgramRun
from quiesce.sandboxes.program.saver import ProgramContext
from quiesce.servers.runs.calls import Outcome
from quiesce.servers.runs.resume import plan_for
from quiesce.storage.disk.contents import Contents
from quiesce.storage.journal.journal import ReplayMismatch


class CrashProbe(ProgramAttempt):
    """A start of a program from its image that gets the replies of `run`, and runs all commands.

    It has a journal of its own, which is discarded, so nothing of it reaches a snapshot or a row.

    Attributes:
        timeout_s: When to stop waiting for the sandbox to die.
    """

    def __init__(
        self, run: ProgramRun, context: ProgramContext, contents: Contents, own_limits: OwnLimits
    ) -> None:
        request = wire.RunRequest(
            rollout_id=run.rollout_id,
            incarnation=0,
            attempt_index=0,
            lineage=0,
            expect="fresh",
            task=run.task,
        )
        scratch = ProgramRun(
            request, plan_for(request, None), None, lambda _: None, run.clock.holds
        )
        super().__init__(scratch, None, context, contents, own_limits)
        self._replies = [
            (entry.digest, entry.outcome)
            for entry in run.journal.record().entries
            if entry.call is not None and entry.outcome is not None
        ]
        self._lived_s = run.clock.peek_s()
        self.timeout_s = 2 * (self._lived_s + MAX_IDLE_S)

    async def call(self, request: Request, *_: object, **__: object) -> Outcome:
        """Return the reply to the same request, or else the next one, since outputs may differ."""
        if not self._replies:
            # A background process may have destroyed the sandbox while the model generated.
            await asyncio.sleep(min(self._lived_s, MAX_IDLE_S))
            raise ReplayMismatch("the program has used all recorded replies")
        same = (at for at, (digest, _) in enumerate(self._replies) if digest == request.key)
        return self._replies.pop(next(same, 0))[1]
