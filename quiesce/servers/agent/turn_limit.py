"""Limits the turns of an agent loop."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import Awaitable
from typing import Any, NoReturn

import httpx

from quiesce.models.apis import UNKNOWN, api_of
from quiesce.models.trained_models import TrainedModels, model_of
from quiesce.participants.gym.protocol.ends import MAX_TURNS, RunError, RunFailed
from quiesce.replay import executing
from quiesce.replay.context import FOR_BLOCKING_CODE, JOB
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.storage.journal.journal import Entry, Journal
from quiesce.util.json_values import json_of, mapping
from quiesce.util.reply import Reply

MAX_REFUSALS = 10  # An agent that has ignored as many may go on trying for ever.
MAX_CANCELS = 5  # of one task or thread
MAX_ALL_CANCELS = 200  # An agent may start a new task for each attempt.


class TurnLimit:
    """Counts the turns that one run has received or is waiting for, and refuses further ones.

    A replay makes its calls and gets their outcomes in the recorded order. So it is refused at the
    same call, although the journal has neither the count nor the refusals.
    """

    def __init__(self, journal: Journal, max_turns: int, trained: TrainedModels) -> None:
        self._journal = journal
        self._max_turns = max_turns
        self._trained = trained
        self._message = f"The agent called the model after its last turn (max_turns={max_turns})."
        self._agent: asyncio.Task[Any] | None = None  # while it is inside `enforce`
        self._watch: Any = None
        self._turns = 0
        self._refusals = 0
        self._cancels = Counter[object]()  # by task or thread

    async def enforce(self, call: Awaitable[Any]) -> Any:
        """Return the agent's result. If calls are nested, only the innermost is the agent.

        Raises:
            RunFailed: It was refused a turn, whatever it has made of that.
        """
        task = self._agent = asyncio.current_task()
        assert task is not None
        self._watch = executing.current_watch()
        result = None
        try:
            result = await call
        except (Exception, asyncio.CancelledError, ThreadCancelled):
            if not (self._refusals and self._agent):
                raise
        finally:
            has_failed = self._refusals and self._agent
            self._agent = None
        if not has_failed:
            return result
        if task.cancelling():  # Our cancellations must not reach what follows, such as a verifier.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
            while task.uncancel():
                pass
        raise RunFailed(MAX_TURNS, self._message)

    def applies_to(self, method: str, route: bytes, body: bytes) -> bool:
        """Return whether this request to the policy would be a turn if it succeeded."""
        if method != "POST" or api_of(route.decode("ascii").partition("?")[0]) is UNKNOWN:
            return False
        return not self._trained.names or self._trained.includes(model_of(mapping(json_of(body))))

    @property
    def is_used_up(self) -> bool:
        return self._turns >= self._max_turns

    @property
    def is_ignored(self) -> bool:
        return self._refusals > MAX_REFUSALS

    def count(self) -> None:
        """Count a call as a turn, until `review` finds that it has failed or been abandoned."""
        self._turns += 1

    def review(self, call: Entry) -> None:
        ended = self._journal.entry(call.number)
        if ended.abandoned or not (ended.committed or ended.supplied):
            self._turns -= 1

    async def refuse(self) -> Reply:
        """Return the reply to a call beyond the limit, as a program's gateway does."""
        self._refusals += 1
        if self.is_ignored:
            await self.stop_caller()
        error = {"type": "permission_error", "code": "limit_reached", "message": self._message}
        body = json.dumps({"type": "error", "error": error}).encode()
        return Reply(httpx.codes.FORBIDDEN.value, (("content-type", "application/json"),), body)

    async def stop_caller(self) -> NoReturn:
        """Cancel the caller and the agent. If they keep catching that, restart the worker."""
        caller = JOB.get() or asyncio.current_task()
        self._cancels[caller] += 1
        is_futile = self._cancels[caller] > MAX_CANCELS or self._cancels.total() > MAX_ALL_CANCELS
        if is_futile and self._watch is not None:
            self._watch.give_up(RunError(MAX_TURNS, self._message))
        if self._agent is not None:
            self._agent.cancel()
            if caller is self._agent:
                await asyncio.sleep(0)
        raise ThreadCancelled if FOR_BLOCKING_CODE.get() else asyncio.CancelledError
