"""Releases participants, in the same way after a save, an abort and a restore (S6)."""

from __future__ import annotations

import asyncio

from quiesce.fsm.ports.outcome import NotReleased, Refused
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.running.operation import HookFailed, Operation, bounded
from quiesce.fsm.running.operation_steps import OperationSteps

RETRY_PAUSE_S = 1.0


class Release:
    """Calls one hook on all participants in `operation.told`, callees first, despite failures.

    It retries for a limited number of rounds. The ranks share the time of a round, so an
    unresponsive rank cannot use up the time of later ones. That matters because the last rank
    reopens dispatch, which no expiring lease would do (S6).

    After each round, `operation.unreleased` names the servers that have not confirmed. A
    participant that resumed while others were unconfirmed is called again when that set changes, so
    dispatch opens first to the confirmed servers and later to the rest.
    """

    def __init__(self, performing: OperationSteps, hook: str) -> None:
        self.operation, self._config = performing.operation, performing.setting.config
        self._call, self._hook = performing.call, hook
        self._opened: dict[str, frozenset[str]] = {}
        self._stuck: set[str] = set()
        self._why: dict[str, str] = {}
        self._patience_s: float | None = None
        self._waits: dict[asyncio.Timeout, float] = {}  # the timeout and start of each open call

    def hurry(self, patience_s: float) -> None:
        """Limit each call to `patience_s`, and start no further round (S15).

        Cancelling the step instead would leave the later ranks held.
        """
        self._patience_s = patience_s
        for wait, begun_s in self._waits.items():
            if not wait.expired():
                wait.reschedule(begun_s + patience_s)

    async def rounds(self) -> None:
        """Run rounds until all have confirmed, or raise `NotReleased` after the last round."""
        for number in range(self._config.resume_attempts):
            if number:
                await asyncio.sleep(RETRY_PAUSE_S)
            if await self.one_round(self.operation):
                return
            if self.operation.budget or self._patience_s:
                break
        raise self.failure()

    def silent(self) -> dict[str, frozenset[str]]:
        """Return each unconfirmed participant, with its unconfirmed servers or else its name."""
        unreleased = self.operation.unreleased
        return {
            name: unreleased.get(name, frozenset({name}))
            for name in self.operation.told
            if name in unreleased or name not in self._opened
        }

    def failure(self) -> NotReleased:
        """Return an error that names the unconfirmed servers, and any reasons that were given."""
        silent = frozenset[str]().union(*self.silent().values())
        names = ", ".join(sorted(silent))
        why = "; ".join(filter(None, map(self._why.get, self.operation.unreleased)))
        return NotReleased(silent, f"{names}: {why}" if why not in ("", names) else names)

    async def one_round(self, waiting: Operation) -> bool:
        """Try once to release all participants, and return whether all confirmed.

        Args:
            waiting: The operation whose time budget applies. It is a later operation if this
                release is being retried.
        """
        operation, now = self.operation, asyncio.get_running_loop().time
        if waiting is not operation:
            self._patience_s = None  # otherwise a slow participant could never confirm
        end_s = now() + waiting.within_budget_s(self._config.resume_timeout_s)
        step_until_s = operation.until_s
        silent: frozenset[str] = frozenset()
        for ranks_left, rank in zip(
            range(len(operation.ranks), 0, -1), reversed(operation.ranks), strict=True
        ):
            # Hooks see this as `remaining_s`, so they can report their silent servers in time.
            operation.until_s = now() + max(0.0, end_s - now()) / ranks_left
            told = [participant for participant in rank if participant.name in operation.told]
            await asyncio.gather(*(self._let_go(participant, silent) for participant in told))
            silent = silent.union(*operation.unreleased.values())
        operation.until_s = step_until_s
        return not operation.unreleased

    async def _let_go(self, participant: Participant, silent: frozenset[str]) -> None:
        """Release one participant. `silent` has the servers of earlier ranks still unconfirmed."""
        if self._opened.get(participant.name) == silent:
            return
        error = await self._try(participant)
        if error is None:
            self.operation.unreleased.pop(participant.name, None)
            self._opened[participant.name] = silent
        else:
            names = error.names if isinstance(error, NotReleased) else frozenset({participant.name})
            self.operation.unreleased[participant.name] = names
            self._why[participant.name] = error.detail if isinstance(error, Refused) else str(error)

    async def _try(self, participant: Participant) -> BaseException | None:
        """Call the hook, and return the error if it did not confirm.

        A stuck call does not delay the release of others, and is not repeated while it is running.
        """
        if participant.name in self._stuck:
            return TimeoutError()

        def left_behind(task: asyncio.Task[None]) -> None:
            self._stuck.add(participant.name)
            task.add_done_callback(lambda _: self._stuck.discard(participant.name))
            what, took_s = f"{participant.name}.{self._hook}", trace.clock() - begun_s
            trace.add("call", what, outcome="left behind", took_s=took_s)
            self.operation.left_behind(f"{self._hook} of {participant.name}", task)

        trace = self.operation.trace
        begun_s = trace.clock()
        call = self._call(participant, self._hook)
        wait = asyncio.timeout(self._patience_s)
        self._waits[wait] = begun_s
        try:
            async with wait:
                await bounded(call, self.operation.remaining_s(), left_behind)
        except HookFailed as failed:
            return failed.__cause__
        except TimeoutError as late:
            return late
        finally:
            del self._waits[wait]
        return None
