"""Scores finished rollouts again with the current code, without calling the model."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.jobs.launching.launcher import START_TIMEOUT_S
from quiesce.models.trained_models import TrainedModels
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.placement import home
from quiesce.participants.histories.history import History
from quiesce.participants.histories.live import TIMEOUT_S
from quiesce.participants.histories.rescoring import repeats_every_turn, until_last_reply
from quiesce.storage.journal.journal import Entry

MAX_WITHHELD_RUNS = 6  # Each waits longer for its judge.
TRIES = 3  # for a rollout whose worker dies
REFUSING_TURNS = {
    "_refuses_turns": True,
    "tokens": "given",
    "token_mode": "off",
    "check_logprobs": False,
}
# Why rollouts keep their results.
NO_RECORDING = "their conversations are not in the folder"
NO_SANDBOX = "no state of their sandbox was retained"
OTHER_REQUESTS = "they need a reply of the model that was not recorded"
OTHER_TOOL_RESULTS = "a tool now answers their earlier calls differently"
SERVER_FAILED = "a server has failed"


class NotRescored(Exception):
    """A rollout keeps its result, for this reason."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.detail = detail


class Replayer:
    """Replays recordings on servers that refuse new turns.

    Args:
        is_outdated: Whether a recorded call has to be made again, wherever it is in the rollout.
    """

    def __init__(
        self,
        gym: GymCoordinator,
        trained: TrainedModels,
        *,
        has_sandbox: bool,
        is_program: bool,
        is_outdated: Callable[[Entry], bool] = lambda _: False,
    ) -> None:
        self._gym = gym
        self._trained = trained
        self._has_sandbox = has_sandbox
        self._is_program = is_program
        self._has_terminal = has_sandbox and not is_program
        self._is_outdated = is_outdated
        self._retrying = asyncio.Lock()

    async def replay(
        self, old: History, task: dict[str, Any], numbers: Iterator[int], *, reruns_tools: bool
    ) -> tuple[wire.RunReply, bool]:
        """Run the current agent on a recording, with run numbers from `numbers`.

        Returns:
            Its reply, and whether it got recorded results of tools or steps.

        Raises:
            NotRescored: It does not have the same turns.
        """
        replay = partial(self._replay, old, task, numbers)
        try:
            return await replay(reruns_tools=reruns_tools)
        except NotRescored as why:
            has_changed = why.reason == OTHER_REQUESTS and task != old.task
            if not (self._has_terminal and (why.reason == NO_SANDBOX or has_changed)):
                raise
            return await replay(reruns_tools=True)  # Its commands rebuild the sandbox.

    async def _replay(
        self, old: History, task: dict[str, Any], numbers: Iterator[int], *, reruns_tools: bool
    ) -> tuple[wire.RunReply, bool]:
        trained = self._trained
        try:
            past, reuses_tools = until_last_reply(
                old, task, trained, reruns_tools=reruns_tools, is_outdated=self._is_outdated
            )
        except Refused:
            raise NotRescored(NO_SANDBOX) from None
        for tries_left in reversed(range(TRIES)):
            # A worker's death hits all of its rollouts, so they try again one at a time.
            async with self._retrying if tries_left < TRIES - 1 else contextlib.nullcontext():
                try:
                    reply = await self._run_once(old.rollout_id, numbers, task, past)
                    break
                except Refused as refusal:
                    if (reason := self._reason_for(refusal)) != SERVER_FAILED or not tries_left:
                        raise NotRescored(reason, refusal.detail) from None
                    await self._gym.until_up(START_TIMEOUT_S)
        if reply.is_outage:
            raise NotRescored(SERVER_FAILED, reply.error or "")
        if not repeats_every_turn(History.of_reply(reply).journal, old.journal, trained):
            raise NotRescored(OTHER_REQUESTS, "The agent now ends before its last recorded call.")
        return reply, reuses_tools and not self._has_terminal

    async def _run_once(
        self, name: str, numbers: Iterator[int], task: dict[str, Any], past: dict[str, Any]
    ) -> wire.RunReply:
        request = wire.RunRequest(
            rollout_id=name,
            attempt_index=0,
            incarnation=0,
            lineage=0,
            expect="fresh",
            task=task,
            past=past,
            go_back=not self._is_program,  # A program would only warn of it.
            with_journal=True,
        )
        runs_left = MAX_WITHHELD_RUNS
        try:
            server = home(name, await self._gym.agents())
            while True:
                number = next(numbers)
                request = evolve(request, attempt_index=number, lineage=number)
                try:
                    return await self._gym.run_rollout(server, request)
                except Refused as refusal:
                    runs_left -= 1
                    if refusal.code != wire.WITHHELD or not runs_left:
                        raise
        finally:
            with contextlib.suppress(Refused):
                await self._gym.retire([name], TIMEOUT_S, 0)

    def _reason_for(self, refusal: Refused) -> str:
        if refusal.code == wire.SERVER_LOST and self._has_terminal:
            return NO_SANDBOX
        reasons = {
            wire.NOT_RECORDED: OTHER_REQUESTS,
            wire.REPLAY_MISMATCH: OTHER_REQUESTS,
            wire.REVISION_MISMATCH: OTHER_TOOL_RESULTS,
            NOT_FORKABLE: NO_SANDBOX if self._has_sandbox else OTHER_TOOL_RESULTS,
        }
        return reasons.get(refusal.code, SERVER_FAILED)


def rescored_history(old: History, reply: wire.RunReply) -> History:
    """Return the recording that belongs to a new result, for readers and the next rescoring."""
    replayed = History.of_reply(reply).journal
    is_loop = old.journal.kind == "loop"
    journal = evolve(replayed, resumptions=old.journal.resumptions) if is_loop else old.journal
    return evolve(
        old,
        run=reply.attempt_index,
        journal=journal,
        result=reply.result,
        error=reply.error,
        traceback=reply.frames,
    )
