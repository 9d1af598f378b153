"""Limits the turns of an agent loop (O6)."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable

import httpx

from quiesce.participants.gym.protocol.ends import MAX_TURNS, RunError
from quiesce.storage.journal.journal import Entry, Failure, Journal
from quiesce.storage.journal.json_values import json_of, mapping
from quiesce.storage.journal.model_apis import UNKNOWN, api_of
from quiesce.storage.journal.reply import Reply
from quiesce.storage.journal.trained_models import TrainedModels, model_of

MAX_REFUSALS = 10  # An agent that has ignored as many may go on trying for ever.


def limit_in(error: str | None) -> int | None:
    """Return the limit that has ended a kept rollout, of whose error only the text is stored."""
    found = re.search(r"after its last turn \(max_turns=(\d+)\)\.$", error or "")
    return int(found[1]) if found else None


class TurnLimit:
    """Counts the turns that one run has received or is waiting for, and refuses further ones.

    A replay makes its calls and gets their outcomes in the recorded order. So it is refused at the
    same call, although the journal has neither the count nor the refusals.

    Create it in the agent's task.
    """

    def __init__(self, journal: Journal, max_turns: int, trained: TrainedModels) -> None:
        self._journal = journal
        self._max_turns = max_turns
        self._trained = trained
        self._agent = asyncio.current_task()
        self._turns = 0
        self._refusals = 0

    @property
    def error(self) -> RunError | None:
        """How the run ends, whatever the agent has made of a refusal. None if there was none."""
        return RunError(MAX_TURNS, self._message) if self._refusals else None

    @property
    def _message(self) -> str:
        return f"The agent called the model after its last turn (max_turns={self._max_turns})."

    def applies_to(self, method: str, route: bytes, body: bytes) -> bool:
        """Return whether this request to the policy would be a turn if it succeeded."""
        if method != "POST" or api_of(route.decode("ascii").partition("?")[0]) is UNKNOWN:
            return False
        return not self._trained.names or self._trained.includes(model_of(mapping(json_of(body))))

    @property
    def is_used_up(self) -> bool:
        return self._turns >= self._max_turns

    async def count(self, call: Entry, outcome: Awaitable[Reply | Failure]) -> Reply | Failure:
        """Count a call as a turn, until it turns out to have failed or been abandoned."""
        self._turns += 1
        try:
            return await outcome
        finally:
            ended = self._journal.entry(call.number)
            if ended.abandoned or not (ended.committed or ended.supplied):
                self._turns -= 1

    async def refuse(self) -> Reply:
        """Return the reply to a call beyond the limit, as a program's gateway does (P16)."""
        self._refusals += 1
        if self._refusals > MAX_REFUSALS and self._agent is not None:
            self._agent.cancel()
            await asyncio.sleep(0)
        error = {"type": "permission_error", "code": "limit_reached", "message": self._message}
        body = json.dumps({"type": "error", "error": error}).encode()
        return Reply(httpx.codes.FORBIDDEN.value, (("content-type", "application/json"),), body)
