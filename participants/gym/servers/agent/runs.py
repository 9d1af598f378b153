"""What an agent server knows of a rollout: a run under way, a kept result, or a saved place."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any

import httpx
from attrs import asdict, define, field, frozen

from quiesce.fsm.ports.outcome import BadValue, Refused
from quiesce.fsm.tables.run import CANCEL, FINISH
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.values import as_json
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.replay.event_loop import parking
from quiesce.participants.replay.journal import Entry, Journal, Record
from quiesce.participants.replay.scheduler import Scheduler
from quiesce.storage.format.jsontext import canonical

# Where a call is. A model call's place may be the gate; only the gate counts as parked (H5).
GATE, MODEL, RESOURCE, RETRY, STEP = "gate", "model", "resource", "retry", "step"
RESULT = 0  # the number of no call: a loop's result waits at the gate like one (H6)


class Run:
    """One run of a rollout: its journal, and where each of its calls is. stir: told its rollout's
    name whenever it may have begun to move."""

    def __init__(
        self,
        request: wire.RunRequest,
        record: Record | None,
        gate: Gate,
        stir: Callable[[str], None],
        *,
        sources: bool = True,
    ) -> None:
        loop = parking(asyncio.get_running_loop())
        self.rollout_id, self.run, self.lineage = request.rollout_id, request.run, request.lineage
        self.task, self.task_digest = request.task, digest_of(request.task)
        self.journal = Journal(record or Record(loop.beginning()))
        self._gate, self._stir = gate, partial(stir, request.rollout_id)
        self.under_way: dict[int, str] = {}  # number of a call under way: where it is
        self._since_s: dict[int, float] = {}  # when each of them left the gate
        self.left_out = False  # a straggler: not in the present snapshot
        self.refusal: Refused | None = None  # why it was cancelled, if it was
        self.scheduler = Scheduler(
            self.journal,
            loop,
            gate,
            on_stir=self._stir,
            on_idle=self._came_to_rest,
            on_mismatch=partial(self.cancel, wire.REPLAY_MISMATCH),
            sources=sources,
        )
        self.loop: asyncio.Task[Any] | None = None
        self.reply: asyncio.Future[wire.RunReply] = loop.create_future()
        self.reply.add_done_callback(lambda reply: reply.cancelled() or reply.exception())
        self._stir()

    def finish(self, reply: wire.RunReply) -> None:
        """The loop has returned, and this is its result."""
        self.reply.set_result(reply)
        self.scheduler.end(FINISH)

    def cancel(self, code: str, detail: str) -> Refused:
        """No result: answer so, cancel the loop. Its calls are refused from now on."""
        refusal = Refused(code, f"{self.rollout_id} run {self.run}: {detail}")
        if not self.scheduler.over:
            self.refusal = refusal
            self.reply.set_exception(refusal)
        self.scheduler.end(CANCEL)
        self._stir()
        if self.loop is not None:
            self.loop.cancel()
        return refusal

    def move(self, number: int, place: str) -> None:
        """The call is there now."""
        if self.under_way.get(number, GATE) == GATE:
            self._since_s[number] = self.scheduler.loop.real_time()
        self.under_way[number] = place
        self._stir()

    def leave(self, number: int) -> None:
        """The call is over."""
        self.under_way.pop(number, None)
        self._since_s.pop(number, None)
        self._stir()

    def parked(self, *, replies_held: bool) -> bool:
        """Can nothing of it move? It stands at its calls, at its own timers or with its result.
        replies_held: a model call under way is not handed on (H5)."""
        for place in self.under_way.values():  # asked of thousands in the pause: no generator
            if place != GATE and not (replies_held and place == MODEL):
                return False
        return self.scheduler.at_rest and bool(self.under_way or self.scheduler.clock.timers)

    def longest_call(self, *, replies_held: bool) -> tuple[Entry, str, float] | None:
        """Of those that keep it from being parked: the call, where it is, and for how many seconds.
        None: its loop is at work."""
        moving = [
            (since_s, number)
            for number, since_s in self._since_s.items()
            if (place := self.under_way[number]) != GATE and not (replies_held and place == MODEL)
        ]
        if not moving:
            return None
        since_s, number = min(moving)
        took_s = self.scheduler.loop.real_time() - since_s
        return self.journal.entry(number), self.under_way[number], took_s

    def stand_still_if_parked(self) -> None:
        """H6: its clock does not go while it is parked."""
        gate = self._gate
        parked = gate.closed and self.parked(replies_held=gate.holds_replies)
        if parked and self.scheduler.clock.stop():
            self.scheduler.loop.create_task(self._go_on(), context=Context())

    async def _go_on(self) -> None:
        await self._gate.until_open()
        self.scheduler.clock.start()

    def _came_to_rest(self) -> None:
        self.stand_still_if_parked()
        self._gate.stir()

    def start_over_reason(self) -> str | None:
        """Why it may not be saved."""
        if self.refusal is not None:
            return self.refusal.code
        if self.scheduler.unrepeatable is not None:
            return wire.RESTART_ONLY
        return wire.NOT_PARKED if self.left_out else None


@define(eq=False)
class SavedRun:
    """A saved continuation that nobody has claimed yet. run: as which it will be continued."""

    rollout_id: str
    run: wire.RunId
    lineage: int
    task_digest: str
    journal: Journal


@frozen
class KeptResult:
    """A result, until it is acknowledged. incarnation: of the run in `reply`. restored: from a
    snapshot, and not asked for since."""

    reply: wire.RunReply
    incarnation: int
    restored: bool = field(default=False)

    @property
    def rollout_id(self) -> str:
        return self.reply.rollout_id

    @property
    def run(self) -> wire.RunId:
        return wire.RunId(self.incarnation, self.reply.attempt_index)

    def finished(self) -> wire.Finished:
        reply = self.reply
        return wire.Finished(reply.rollout_id, reply.attempt_index, reply.result_digest)


Known = Run | SavedRun | KeptResult


def digest_of(value: Any) -> str:
    """Raises ValueError or TypeError for what JSON cannot hold."""
    return hashlib.sha256(canonical(value)).hexdigest()


def result_of(run: Run, result: Any, error: str | None) -> wire.RunReply:
    """The answer to /run. A result that no snapshot could hold becomes an error; any other is kept
    as the caller gets it (lists for tuples), so that it is the same after a restore."""
    try:
        result = json.loads(canonical(as_json(result, "result", wire.UNSENDABLE)))
    except BadValue as problem:
        result, error = None, str(problem)
    return wire.RunReply(
        rollout_id=run.rollout_id,
        attempt_index=run.run.attempt_index,
        result=result,
        result_digest=digest_of({"result": result, "error": error}),
        rows=run.journal.rows(),
        turns=len(run.journal.committed()),
        replayed=run.journal.replayed_turns,
        error=error,
    )


def reply_record(reply: wire.RunReply) -> dict[str, Any]:
    """As `strict.write`, for a result of any depth that JSON can have."""
    return asdict(reply, recurse=False) | {"rows": list(reply.rows)}


def continuation_of(known: Run | SavedRun) -> wire.Continuation:
    """One line of the continuation index. capture_key: of the run that made the last call."""
    last = known.journal.last_call()
    made_by = known.run.attempt_index if last is None else last.attempt_index
    return wire.Continuation(
        schema_version=wire.SCHEMA_VERSION,
        rollout_id=known.rollout_id,
        attempt_index=known.run.attempt_index,
        capture_key=wire.capture_key(known.rollout_id, made_by),
        last_committed_model_call_id=None if last is None else last.call,
        resource_state_revisions=dict(known.journal.revisions),
    )


def error_of(kind: str, message: str, request: httpx.Request) -> httpx.TransportError:
    """The httpx error that a journal names, for the loop to see again."""
    found = getattr(httpx, kind, httpx.TransportError)
    if not (isinstance(found, type) and issubclass(found, httpx.TransportError)):
        found = httpx.TransportError
    return found(message, request=request)
