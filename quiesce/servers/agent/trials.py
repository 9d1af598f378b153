"""Runs apart the rollouts that may have killed the last worker, and ends the culprits."""

from __future__ import annotations

import asyncio
import contextlib
import math
from contextvars import Context
from time import monotonic  # the real one: patches leave this package alone
from typing import Any

import httpx

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun
from quiesce.servers.agent.activity import (
    IS_TRYING,
    Culprit,
    Findings,
    HistoryId,
    RunProgress,
)
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.watchdog import Watchdog, history_of
from quiesce.servers.runs.rollout_states import journal_to_send
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import other_models
from quiesce.util.json_values import json_of, mapping
from quiesce.util.jsontext import digest_of

BATCHES = 4  # Each death leaves at most a quarter of the suspects.
ARRIVAL_S = 5.0  # A suspect may have been dropped, or have moved to another worker.
POLL_S = 0.02
FETCH_TIMEOUT_S = 60.0


class Trials:
    """Acts on the supervisor's findings in a worker that has been restarted."""

    def __init__(self, findings: Findings, watchdog: Watchdog) -> None:
        self._findings = findings
        self._watchdog = watchdog
        self._culprits = dict(findings.culprits)
        self._turns = {suspect.history: asyncio.Event() for suspect in findings.suspects}
        self._runs: dict[HistoryId, LoopRun] = {}
        self._images: dict[HistoryId, dict[str, Any]] = {}
        self._trying: asyncio.Task[None] | None = None

    def is_excused(self, request: wire.RunRequest) -> bool:
        """Return whether this rollout's recovery is left out of the limit on recoveries."""
        counted = self._findings.counted
        return counted is not None and _history_in(request) not in counted

    def distrusts(self, rollout_id: str) -> bool:
        """Return whether this rollout's code may have ended an earlier process."""
        histories = (*self._culprits, *(each.history for each in self._findings.suspects))
        return any(history.rollout_id == rollout_id for history in histories)

    async def fetch_images(self, request: wire.RunRequest, router: ServiceRouter) -> None:
        """Get a culprit's images from its policy server, since its journal's end is lost."""
        if _history_in(request) not in self._culprits or router.policy not in router.services:
            return
        name = request.rollout_id
        url = router.url_for(router.policy, name, wire.IMAGES.encode())
        transport = router.transports[router.server_for(router.policy, name)]
        with contextlib.suppress(httpx.TransportError, TimeoutError):
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                query = httpx.Request("GET", url, headers={wire.ROLLOUT: name})
                response = await transport.handle_async_request(query)
                body = await response.aread()
            if response.is_success:
                self._images[_history_in(request)] = dict(mapping(json_of(body)))

    def result_of(self, request: wire.RunRequest, saved: SavedRun | None) -> RetainedResult | None:
        """Return the result of a culprit, whose code must not run again, or None for any other."""
        culprit = self._culprits.get(_history_in(request))
        if culprit is None or request.expect == "fresh":
            return None
        rows = culprit.progress.rows
        turns = culprit.progress.turns
        saved_turns = len(saved.journal.committed()) if saved else 0
        saved_rows = saved.journal.rows() if saved else ()
        if rows is None or (turns < saved_turns and set(rows).issubset(saved_rows)):
            rows = saved_rows
            turns = saved_turns
        if not set(rows).issuperset(saved_rows):
            saved = None  # It is the journal of a trial that got other replies.
        earlier = saved.journal.resumptions if saved else ()
        reply = wire.RunReply(
            rollout_id=request.rollout_id,
            attempt_index=request.attempt_index,
            result=None,
            result_digest=digest_of({"result": None, "error": culprit.error.message}),
            rows=rows,
            turns=turns,
            replayed=0,
            error=culprit.error.message,
            error_kind=culprit.error.kind,
            journal=journal_to_send(saved.record(), is_wanted=request.with_journal)
            if saved
            else None,
            images=self._images.pop(_history_in(request), {}),
            resumptions=wire.resumptions_by_kind([*earlier, ("recovered", turns)]),
            other_models=other_models(saved.record()) if saved else (),
        )
        return RetainedResult(reply, request.incarnation)

    async def wait_for_turn(self, run: LoopRun) -> None:
        """Hold back a suspect until its trial, and any other run until all trials are over."""
        if not self._turns:
            return
        if self._trying is None:
            self._trying = asyncio.create_task(self._try_all(), context=Context())
        began_s = run.clock.peek_s()
        if (turn := self._turns.get(history_of(run))) is None:
            await asyncio.wait([self._trying])
        else:
            self._runs[history_of(run)] = run
            await turn.wait()
        run.clock.reset(began_s)

    def check_replies(self, run: LoopRun) -> None:
        """Convict the only suspect if it has survived with other replies than it had before."""
        error = self._findings.error_if_resampled
        if error is None or run.over:
            return
        (suspect,) = self._findings.suspects
        if suspect.history == history_of(run) and set(suspect.rows or ()) - {*run.journal.rows()}:
            self._culprits[suspect.history] = Culprit(suspect, error)
            run.cancel(wire.WORKER_RESTARTED, error.message)

    async def _try_all(self) -> None:
        suspects = self._findings.suspects
        size = math.ceil(len(suspects) / BATCHES)
        began_s = monotonic()
        self._watchdog.record.fields[IS_TRYING] = True
        for first in range(0, len(suspects), size):
            batch = suspects[first : first + size]
            await asyncio.gather(*(self._try(suspect, began_s) for suspect in batch))
        self._watchdog.record.fields[IS_TRYING] = False
        self._turns.clear()
        self._runs.clear()

    async def _try(self, suspect: RunProgress, began_s: float) -> None:
        """Let a suspect run until it is past the point at which the worker died."""
        self._turns[suspect.history].set()
        # It may wait for a run that is held back, so its trial has to end in any case.
        end_s = monotonic() + ARRIVAL_S + 2 * (began_s - suspect.began_s)
        while monotonic() < (end_s if suspect.history in self._runs else began_s + ARRIVAL_S):
            await asyncio.sleep(POLL_S)
            if (run := self._runs.get(suspect.history)) is None:
                continue
            if run.over and run.refusal is None:
                return
            watch = self._watchdog.watches.get(run)
            if watch and not watch.threads and len(run.journal.committed()) > suspect.turns:
                self.check_replies(run)
                return
            if run.over:  # Another run may continue its history.
                del self._runs[suspect.history]
                began_s = monotonic()
            if suspect.history in self._culprits:
                return


def _history_in(request: wire.RunRequest) -> HistoryId:
    return HistoryId(request.rollout_id, request.incarnation, request.lineage)
