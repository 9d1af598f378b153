"""Gives each failed call a verdict, and repeats it while its server is busy or down.

A failure is the sample's own unless there is independent evidence: the server cannot be reached,
fails a probe, or says "try later".
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from attrs import define, evolve, field, frozen

from quiesce.fsm.running.timing import now_s
from quiesce.models.apis.prompts import HAS_EFFECTS, short_request, similar_request
from quiesce.models.trained_models import OTHER_MODEL
from quiesce.participants.gym.protocol import blame, ends, wire
from quiesce.servers.runs.call_errors import (
    CANCELLED,
    NO_ROUTE,
    OUTAGE,
    REFUSED,
    SERVER_ERROR,
    SETUP,
    UNEXPLAINED,
    UNPROVEN,
    UNSAMPLED,
    CallError,
    FailedCall,
    Outcome,
    OutgoingCall,
    Position,
    asks_to_wait,
    call_error_of,
    retry_after_s,
    suggests_no_route,
)
from quiesce.servers.runs.probes import ServiceHealth
from quiesce.storage.journal.journal import Failure
from quiesce.util.logs import logger
from quiesce.util.reply import Reply

log = logger("quiesce.gym.agent")
MAX_WAIT_S = 1800.0  # for a service that is busy or down
BRIEF_WAIT_S = 3.0  # for one that is probably set up wrongly
UNKNOWN_WAIT_S = 30.0  # for a tool, or for a model that has answered nothing but 500
SUSPECT_AFTER_S = 40.0  # With the strikes, this outlasts a limit per minute.
# A scout is a run that gets a judge's error while others wait, to show whether it has a fallback.
FIRST_SCOUT_S = 15.0
NEXT_SCOUT_S = 120.0
SILENCE_S = 0.5  # A server that has answered a call this recently is not frozen.
IN_TRANSIT_S = 1.0  # An error may take this long from its server to the worker.
FIRST_PAUSE_S = 0.25
MAX_PAUSE_S = 8.0
STRIKES = 3  # how often a request must fail while others succeed, or bring its server down
MAX_REFUSAL_PROBES = 16  # With their pauses, these outlast a limit per minute.
MAX_SERVICES = 1024
LOST_SESSION = (400, 404, 410, 500)  # how servers answer for a session that they do not know
_IF_OPTIONAL = " If the agent can do without it, make the call in a `quiesce.gym.step`."
SEND_ONCE = "x-quiesce-send-once"  # in a request of no rollout, whose caller does the repeating


class NeedsRepair(Exception):
    """A call cannot succeed until a person repairs the set-up. The message says what is wrong."""


@define
class Tries:
    """The evidence against one request. That of a suspect passes to its rollout's next run.

    Attributes:
        error: What its last try got. That was sent at `sent_s`, and answered at `ended_s`.
        since_s: When errors of this meaning began, on the call's clock.
        strikes: How often in a row it was turned away while others succeeded.
        crashes: How often it has lost its connection or its server, which had seemed to work.
        was_down: Whether the server then failed a probe.
        met_outage: Whether the server had just failed a probe when the last try was sent.
        is_alone: Returns whether no other call has been in flight beside the last try.
        is_culprit: Whether it has been shown to cause its server's failures.
        verdict: The one with which it has ended in this run, or None until then.
        status: The status with which it has ended.
    """

    position: Position
    error: CallError | None = None
    sent_s: float = 0.0
    ended_s: float = 0.0
    since_s: float = 0.0
    recoveries: int = 0
    strikes: int = 0
    crashes: int = 0
    was_down: bool = False
    met_outage: bool = False
    is_alone: Callable[[], bool] = bool
    is_culprit: bool = False
    verdict: str | None = None
    status: int = 0

    @property
    def may_have_caused_outage(self) -> bool:
        """Whether its last try has met an outage at a server that had seemed to work."""
        was_sent = self.error is None or not self.error.was_never_sent
        return self.verdict == OUTAGE and was_sent and not self.met_outage


@frozen
class Suspicion:
    """A withheld result, which stands if one of its calls turns out to be at fault.

    Attributes:
        status: What that call got then, if it was the only one that met an outage.
        has_moved_on: Whether its tool answered the run again afterwards.
    """

    tries: Tries
    result: wire.RunReply
    status: int | None
    has_moved_on: bool

    @property
    def is_open(self) -> bool:
        """Whether the current run has yet to show what the call does."""
        return self.tries.verdict is None

    @property
    def is_confirmed(self) -> bool:
        """Whether the call has brought its server down, or has failed alike on a healthy one."""
        fails_alike = self.tries.verdict in ("", SERVER_ERROR) and self.tries.status == self.status
        return self.tries.is_culprit or fails_alike


@define
class Setback:
    """What remains of a rollout's withheld runs.

    Attributes:
        judge_waited_s: The part of `waited_s` that its calls to judges were allowed.
        patience_s: How long its calls to judges now wait before the agent sees their errors.
        max_wait_s: The `waited_s` after which its agent gets a tool's error again, if that
            is sooner than usual.
        failed: The call that it has last gone back to.
        suspects: By position, the calls that may have caused an outage, for its next run.
        broken_streams: By request, how often a failure has ended a stream that it was reading.
    """

    waited_s: float = 0.0
    judge_waited_s: float = 0.0
    patience_s: float = 0.0
    max_wait_s: float = math.inf
    failed: FailedCall | None = None
    suspects: dict[Position, Tries] = field(factory=dict)
    suspicion: Suspicion | None = None
    broken_streams: Counter[str] = field(factory=Counter)

    @property
    def tool_waited_s(self) -> float:
        return self.waited_s - self.judge_waited_s

    @property
    def was_told_to_wait(self) -> bool:
        """Whether it has last gone back to a tool's "try later"."""
        if self.failed is None or self.failed.messages is not None:
            return False
        outcome = self.failed.entry.outcome
        return isinstance(outcome, Reply) and asks_to_wait(outcome)

    def is_for(self, server: str) -> bool:
        """Return whether the rollout has last gone back for a call to this server."""
        return self.failed is not None and self.failed.entry.server == server

    def begin_run(self) -> None:
        """Let a call wait for its server only if the rollout has gone back for that server.

        The agent may have overcome any other outage, as with a mirror.
        """
        for (_, server, _), tries in self.suspects.items():
            is_on_trial = self.suspicion is not None and self.suspicion.tries is tries
            tries.was_down &= is_on_trial or self.is_for(server)


class Retries:
    """Collects the evidence from all failed calls of one agent server.

    Args:
        repeats: Whether calls wait, and runs go back to them. Otherwise an outage ends its run.
        waits_for_start: Whether a server that has never answered may still be starting.
        waits_for_tools: Whether runs go back to failed tool calls too.

    Attributes:
        setbacks: By rollout.
        waiting: The number of calls between two tries, under their names in a report.
        answering: The servers that have answered a call, if only with "try later".
        usual_statuses: The servers and statuses of tools for which waiting did not help.
        passed_on: Those that have turned out to be part of a task, as a fetched site's 429 is.
        with_fallback: The names of the judges in whose place an agent has asked another model.
    """

    def __init__(
        self, *, repeats: bool = True, waits_for_start: bool = True, waits_for_tools: bool = True
    ) -> None:
        self.repeats = repeats
        self.waits_for_start = waits_for_start
        self.waits_for_tools = waits_for_tools
        self.setbacks: dict[str, Setback] = {}
        self.waiting = Counter[str]()
        self.answering = set[str]()
        self.usual_statuses = set[tuple[str, int]]()
        self.passed_on = set[tuple[str, int]]()
        self.with_fallback = set[str]()
        self.health_of = functools.lru_cache(MAX_SERVICES)(lambda *_: ServiceHealth())
        self._tool_ends = functools.lru_cache(MAX_SERVICES)(lambda *_: list[float]())
        self._last_at_s: dict[object, float] = {}

    def setback_of(self, rollout_id: str) -> Setback:
        return self.setbacks.get(rollout_id) or Setback()

    def forget(self, rollout_id: str) -> None:
        self.setbacks.pop(rollout_id, None)

    def record_tool_success(self, server: str, path: str) -> None:
        self.health_of(server, path).worked_at_s = now_s()

    def is_part_of_task(self, rollout_id: str, server: str, path: str, status: int) -> bool:
        """Count a run whose last call to a tool got this status, and return whether to score it.

        That is so if the rollout keeps ending this way, although the route works in between.
        """
        ends_s = self._tool_ends(rollout_id, server, status)  # A path may name a session.
        if not ends_s or self.health_of(server, path).worked_at_s > ends_s[-1]:
            ends_s.append(now_s())
        if len(ends_s) < STRIKES:
            return False
        log.warning(
            "%s has ended %d times after status %d from the tool %s, which answers other calls. "
            "That status counts as part of its task, so the rollout is scored.",
            rollout_id,
            len(ends_s),
            status,
            server,
        )
        ends_s.clear()
        self.passed_on.add((server, status))
        suspicion = self.setback_of(rollout_id).suspicion
        if suspicion is not None and suspicion.tries.status == status and not suspicion.is_open:
            suspicion.tries.is_culprit = True
        return True

    def is_due(self, topic: object, every_s: float = 60.0) -> bool:
        """Return True at most once in this time for each topic, such as a warning."""
        is_due = now_s() - self._last_at_s.get(topic, -math.inf) >= every_s
        if is_due:
            self._last_at_s[topic] = now_s()
        return is_due


class JudgedCall:
    """One call, from its first try until its agent gets an outcome or stops waiting for one."""

    def __init__(self, retries: Retries, call: OutgoingCall) -> None:
        self._retries = retries
        self.call = call
        route = () if call.kind == "tool" else (call.path, call.model)
        self._service = retries.health_of(call.server, *route)
        suspects = retries.setback_of(call.rollout_id).suspects
        self._is_suspect = call.position in suspects
        self.tries = suspects.pop(call.position, Tries(call.position))
        self.tries.verdict = None
        self._has_lease = False
        self._sending_since_s: float | None = None  # on the call's clock

    @property
    def has_seen_outage(self) -> bool:
        """Whether its server has ever failed a probe of this process."""
        return self._service.failed_at_s > -math.inf

    async def outcome(self) -> Outcome:
        """Send the call until there is an outcome for the agent. Raises NeedsRepair."""
        try:
            return await self._repeat()
        finally:
            self._end_trial()

    async def _repeat(self) -> Outcome:
        call = self.call
        pauses_s = growing_pauses_s()
        failed_at_s = math.inf
        while True:
            is_up = await self._take_turn()
            if is_up and (outcome := await self._send()) is not None:
                return outcome
            # A suspect has no error if a late answer to its earlier run has cleared that.
            error = self.tries.error or CallError(CANCELLED, 504, "", blame.UNKNOWN)
            failed_at_s = min(failed_at_s, call.clock_s())
            with call.waiting(), self._counting(error):
                verdict = await self._verdict(error) if is_up else OUTAGE
                self._end_trial()
                if verdict == OUTAGE and self._seems_misconfigured(error):
                    verdict = SETUP
                pause_s = next(pauses_s)
                if requested_s := retry_after_s(error.headers):
                    pause_s = requested_s + random.uniform(0.0, min(pause_s, 1.0))
                waited_s = call.clock_s() - failed_at_s
                # Such an error is from an earlier run, and its agent could not get it like this.
                is_stale = not is_up and (error.outcome is CANCELLED or not call.is_repeatable)
                setback = self._retries.setback_of(call.rollout_id)
                max_wait_s = min(setback.max_wait_s, MAX_WAIT_S)
                must_send = is_stale and setback.waited_s + waited_s < max_wait_s
                if verdict != OUTAGE or not (must_send or self._waits(error, waited_s, pause_s)):
                    setback.waited_s += waited_s if is_stale else 0.0
                    self._conclude(verdict, error.status)
                    return self._for_agent(error, verdict)
                advice = _IF_OPTIONAL if call.kind == "judge" else ""
                self._warn(error, f"Calls wait, and are repeated.{advice}")
                await asyncio.sleep(pause_s)
                await call.until_open()

    def cancel(self, *, follows_401: bool) -> Coroutine[Any, Any, str] | None:
        """Note that the agent no longer waits, and return the work of judging that, if any.

        The work returns a verdict if the server has failed a probe, or if a probe shows that this
        call has overcome a 401 with a new key. Otherwise it returns "".
        """
        tries = self.tries
        if tries.verdict is not None:
            has_passed = follows_401 and tries.verdict in ("", SERVER_ERROR)
            return asyncio.sleep(0, SERVER_ERROR) if has_passed else None
        if self._sending_since_s is None:
            # The client's own timeout may have come first, and its verdict is still to be found.
            has_timed_out = tries.error is not None and isinstance(tries.error.outcome, Failure)
            if not (follows_401 and has_timed_out):
                return None
            self._sending_since_s = self.call.clock_s() - (tries.ended_s - tries.sent_s)
        silent_s = now_s() - max(tries.sent_s, self._service.answered_at_s)
        if silent_s < SILENCE_S and not follows_401:
            self._conclude(SERVER_ERROR, 504)
            return None
        tries.verdict = OUTAGE  # until the probe has shown otherwise
        had_s = self.call.clock_s() - self._sending_since_s
        # A server that is always slower than the agent's limit has no outage.
        judge = self._judge_renewal if follows_401 else self._judge_cancellation
        return judge(max(had_s, 2 * self._service.latency_s, SILENCE_S))

    async def _judge_renewal(self, limit_s: float) -> str:
        # Other calls may have other keys, so no probe of theirs can stand in for this one.
        body = short_request(self.call.body)
        if body and await self.call.probe(body, limit_s) == 200:
            self._conclude(SERVER_ERROR, 504)
            return SERVER_ERROR
        return await self._judge_cancellation(limit_s)

    async def _judge_cancellation(self, limit_s: float) -> str:
        error = self.tries.error = CallError(CANCELLED, 504, "", blame.UNKNOWN)
        # A model's probe costs tokens, and another call's reply shows as well that it works.
        may_spare_probe = self.call.kind != "tool" and not self._status_beside(error)
        if may_spare_probe and await self._service.answers_call_in_flight():
            self._conclude(SERVER_ERROR, 504)
            return ""
        verdict = await self._verdict_on_failure(error, limit_s)
        self._conclude(verdict, 504)
        return verdict if self.tries.was_down else ""

    def note_crash(self) -> None:
        """Make the call a suspect, because a tool's process has died while it executed."""
        self._conclude(OUTAGE, 502)

    def _conclude(self, verdict: str, status: int) -> None:
        self.tries.verdict = verdict
        self.tries.status = status
        if verdict == OUTAGE and (self.tries.crashes or self.call.kind == "tool"):
            setback = self._retries.setbacks.setdefault(self.call.rollout_id, Setback())
            setback.suspects[self.call.position] = self.tries
            self._is_suspect = True
        if self._is_suspect:
            self.call.store_suspects()

    def _end_trial(self) -> None:
        if self._service.on_trial is self.tries:
            self._service.on_trial = None
            self.call.return_lease()

    async def _take_turn(self) -> bool:
        """Wait until the call may be sent. Return False if its server is still down."""
        tries = self.tries
        service = self._service
        if not tries.was_down and service.on_trial is None:
            return True
        is_suspect = tries.was_down and tries.crashes >= STRIKES - 1
        with self.call.waiting():
            take_lease = self.call.take_lease if is_suspect else None
            self._has_lease = await service.wait_for_turn(tries, take_lease)
            is_known_up = not (is_suspect or service.is_failing)
            is_up = not tries.was_down or is_known_up or (await self._probe() or 200) < 500
            await self.call.until_open()
        return is_up

    async def _send(self) -> Outcome | None:
        """Make one try. Return its outcome, or None if that is an error which needs a verdict."""
        call = self.call
        tries = self.tries
        service = self._service
        tries.sent_s = now_s()
        tries.met_outage = service.is_failing and now_s() - service.failed_at_s < BRIEF_WAIT_S
        self._sending_since_s = call.clock_s()
        with service.sending() as tries.is_alone:
            outcome = await call.send()
        tries.ended_s = now_s()
        self._sending_since_s = None
        if tries.verdict is not None:  # A session has answered after the agent stopped waiting.
            return outcome
        earlier = tries.error
        error = tries.error = self._lost_session(outcome) or call_error_of(call, outcome)
        if error is None:
            tries.is_culprit = isinstance(outcome, Reply) and ends.CULPRIT in dict(outcome.headers)
            self._conclude("", outcome.status if isinstance(outcome, Reply) else 0)
            if isinstance(outcome, Reply) and outcome.status < 300:
                self._retries.answering.add(call.server)
                service.good_body = call.body
                service.record_success(tries.sent_s)
                service.recoveries += earlier is not None
            return outcome
        if error.meaning == blame.TRY_LATER:
            self._retries.answering.add(call.server)
        if earlier is None or earlier.status != error.status:
            tries.since_s = call.clock_s()
        return None

    def _lost_session(self, outcome: Outcome) -> CallError | None:
        """Return an outage for a session's error if its server was down since its last success."""
        was_down = self._service.failed_at_s > self.call.session_used_s
        if not (was_down and isinstance(outcome, Reply) and outcome.status in LOST_SESSION):
            return None
        self.tries.met_outage = False  # The call may get this error in any session.
        words = "The server has been down, and may have lost the session."
        return CallError(outcome, outcome.status, words, blame.TRY_LATER)

    @contextmanager
    def _counting(self, error: CallError) -> Iterator[None]:
        name = wire.RATE_LIMITED_CALLS if error.status == 429 else wire.RETRIED_CALLS
        self._retries.waiting[name] += 1
        try:
            yield
        finally:
            self._retries.waiting[name] -= 1

    # -- whose fault it is ---------------------------------------------------------------------

    async def _verdict(self, error: CallError) -> str:
        """Return whose fault an error is, or "" to leave that to the reply alone (W50)."""
        call = self.call
        if error.needs_repair:
            return SETUP
        if call.kind != "tool" and error.may_quote_sample and await self._probe() != error.status:
            error = evolve(error, meaning=blame.UNKNOWN)
            if not self._retries.repeats and error.status < 500:
                return SERVER_ERROR  # Without a verdict, its words would count.
        has_worked = self._service.good_body is not None
        is_unknown = error.meaning == blame.UNKNOWN
        is_servers = error.status >= 500 or error.status == 408
        if call.kind == "tool" and error.status == 500 and is_unknown:
            return SERVER_ERROR  # An app that raises on any body would fail a probe too.
        may_lack_route = not has_worked and suggests_no_route(call, error)
        # An engine that dies may still say so, but one that is merely full has a status for that.
        may_have_died = is_unknown or (self.tries.was_down and error.status not in blame.STATUSES)
        if is_servers and may_have_died and not may_lack_route:
            return await self._verdict_on_failure(error)
        if not self._retries.repeats or (call.kind == "query" and error.meaning != blame.TRY_LATER):
            return ""
        if call.kind == "tool":
            return OUTAGE
        if wire.SAMPLING_REFUSED in error.headers:
            return SETUP
        if may_lack_route and await self._probe() != 200:
            return NO_ROUTE
        if error.meaning == blame.SETUP and not has_worked and self._has_sampled_model(error):
            return REFUSED
        if error.meaning in (blame.TRY_LATER, blame.SETUP):
            return await self._verdict_on_turning_away(error)
        return await self._verdict_on_refusal(error)

    async def _verdict_on_failure(self, error: CallError, limit_s: float | None = None) -> str:
        """Judge a server's error, a timeout or a lost connection."""
        tries = self.tries
        was_alone = tries.is_alone() and self._has_lease
        known = self._status_beside(error)
        status = known if known >= 500 else await self._probe(limit_s=limit_s)
        if status is None:
            return OUTAGE if error.is_unreachable else SERVER_ERROR
        tries.was_down = status >= 500
        if not tries.was_down:
            if not error.is_unreachable:
                return SERVER_ERROR if error.meaning == blame.UNKNOWN else OUTAGE
            if error.was_never_sent:
                return OUTAGE
            if not self.call.is_repeatable:  # Only a new sample could take its place.
                return SERVER_ERROR
        tries.crashes += 1
        tries.is_culprit = tries.crashes >= STRIKES and (was_alone or not tries.was_down)
        return SERVER_ERROR if tries.is_culprit else OUTAGE

    async def _verdict_on_turning_away(self, error: CallError) -> str:
        """Judge a model's claim that it is busy or needs a repair."""
        tries = self.tries
        waited_s = self.call.clock_s() - tries.since_s
        has_worked = self._service.good_body is not None
        if error.meaning == blame.TRY_LATER:
            # If waiting has helped another call, it may yet help this one.
            if waited_s < SUSPECT_AFTER_S or tries.recoveries != self._service.recoveries:
                tries.recoveries = self._service.recoveries
                tries.strikes = 0
                return OUTAGE
        elif error.status in blame.STATUSES and not has_worked:
            return SETUP  # An account that is nearly empty may still pay for a short probe.
        if await self._probe(is_full_size=True) == 200:
            tries.strikes += 1
            if tries.strikes < STRIKES:
                return OUTAGE
            return SERVER_ERROR if error.status == 500 else UNEXPLAINED
        tries.strikes = 0
        # A model is missing for a moment while its adapter is loaded again.
        may_be_loading = error.status == 404 and has_worked and waited_s < BRIEF_WAIT_S
        return OUTAGE if error.meaning == blame.TRY_LATER or may_be_loading else SETUP

    async def _verdict_on_refusal(self, error: CallError) -> str:
        """Judge a model's claim that the request is at fault."""
        call = self.call
        if error.meaning == blame.UNKNOWN:
            if await self._probe() == error.status:
                return OUTAGE if call.clock_s() - self.tries.since_s < BRIEF_WAIT_S else SETUP
            if self._status_beside(error) == error.status:  # An outage has just ended.
                return OUTAGE
        if error.status >= 500 or await self._service.has_answered_agent():
            return REFUSED
        if call.kind == "policy" and OTHER_MODEL not in error.headers:
            # The trainer sees whether every first call is refused.
            return UNSAMPLED if await self._precedes_sampling(error) else UNPROVEN
        body = short_request(call.body, keeps_settings=True)
        return SETUP if body and await call.probe(body, None) == error.status else REFUSED

    async def _precedes_sampling(self, error: CallError) -> bool:
        """Return whether a refusal's words or our probes show that no sample has caused it."""
        words = self.call.without_quotes(error.text)
        if blame.is_in(blame.BAD_SAMPLES, words):
            return False
        own_words = self.call.without_quotes(blame.own_words(error.text))
        is_explained = blame.is_in(blame.TOO_LARGE, own_words)
        if is_explained and not error.outcome.good:  # In a stream, it may have followed tokens.
            return True
        if (body := similar_request(self.call.body, words)) is None:
            return False
        refusals = 0
        for pause_s in itertools.islice(growing_pauses_s(), MAX_REFUSAL_PROBES):
            # A server refuses quickly, so one that takes longer is generating.
            status = await self.call.probe(body, BRIEF_WAIT_S)
            refusals += status == error.status
            if status in (429, 502, 503, 529):
                await asyncio.sleep(pause_s)
            elif status != error.status or refusals == STRIKES:
                break
        return refusals == STRIKES

    def _has_sampled_model(self, error: CallError) -> bool:
        """Return whether a server that works lacks a model whose name the policy has written."""
        call = self.call
        is_named = bool(call.model) and call.model in error.text.encode(errors="replace")
        is_missing = is_named and error.status in (400, 404)
        return (
            is_missing and call.server in self._retries.answering and call.was_sampled(call.model)
        )

    def _seems_misconfigured(self, error: CallError) -> bool:
        """Return whether a model that has never worked has had enough time to start."""
        call = self.call
        has_worked = self._service.worked_at_s > -math.inf
        if call.kind == "tool" or has_worked or error.meaning != blame.UNKNOWN:
            return False
        waited_s = call.clock_s() - self.tries.since_s
        may_be_up = self._retries.waits_for_start or call.server in self._retries.answering
        if may_be_up or error.status != 502:
            return error.status == 500 and waited_s >= UNKNOWN_WAIT_S
        return waited_s >= BRIEF_WAIT_S

    def _status_beside(self, error: CallError) -> int:
        """Return the status of a failed probe that explains the last try's error, or 0."""
        tries = self.tries
        service = self._service
        # A lost request is noticed late, but a server's own error shows its state at that moment.
        is_lost = error.is_unreachable or error.status in (408, 502, 504)
        is_recent = tries.ended_s - max(tries.sent_s, service.failed_until_s) < IN_TRANSIT_S
        is_beside = tries.met_outage or service.failed_at_s > tries.sent_s
        return service.failed_status if is_beside and (is_lost or is_recent) else 0

    async def _probe(
        self, *, is_full_size: bool = False, limit_s: float | None = None
    ) -> int | None:
        """Return the status that the server gives other requests, or None if there are none."""
        bodies = [b""]
        if self.call.kind != "tool":
            short = short_request(self.call.body)
            good = self._service.good_body
            good = None if HAS_EFFECTS.search(good or b"") else good
            # What a model generates can make a probe fail too, and a server may not take greetings.
            choices = [good or short] if is_full_size else [short, good or short, short]
            if not (bodies := [body for body in choices if body]):
                return None

        async def best_status() -> int:
            statuses = []
            for body in bodies:
                statuses.append(await self.call.probe(body, limit_s))
                if statuses[-1] in (200, 429, 504):
                    break
            return min(statuses)

        return await self._service.status(best_status)

    # -- what follows from a verdict -----------------------------------------------------------

    def _waits(self, error: CallError, waited_s: float, pause_s: float) -> bool:
        """Return whether the call is sent again after this pause, unseen by its agent."""
        call = self.call
        retries = self._retries
        if not (retries.repeats and call.is_repeatable) or waited_s + pause_s > MAX_WAIT_S:
            return False
        if call.kind == "tool":
            key = call.server, error.status
            if waited_s >= UNKNOWN_WAIT_S and error.meaning == blame.TRY_LATER:
                retries.usual_statuses.add(key)
                self._warn(error, "Waiting did not help, so agents now get this status at once.")
            return key not in retries.usual_statuses and max(waited_s, pause_s) < UNKNOWN_WAIT_S
        if waited_s < retries.setback_of(call.rollout_id).patience_s or not self._agent_sees(error):
            return True
        if error.status == 401 or call.name in retries.with_fallback or not call.risks_turns():
            return False
        # This run may lose turns by going back, so it gets the error only as a scout.
        return waited_s < FIRST_SCOUT_S or not retries.is_due(call.name, NEXT_SCOUT_S)

    def _agent_sees(self, error: CallError) -> bool:
        """Return whether the agent gets the first chance to overcome a model's error."""
        is_judge = self.call.kind == "judge" or OTHER_MODEL in error.headers
        return self.call.can_go_back and (is_judge or error.status == 401)

    def _for_agent(self, error: CallError, verdict: str) -> Outcome:
        """Return the error with its verdict. Raises NeedsRepair if it is not for the agent."""
        call = self.call
        if verdict in (SERVER_ERROR, UNEXPLAINED):
            self._warn(error, "A request fails although its server works, so its agent is told.")
        elif not (verdict and self._retries.repeats):
            return error.outcome
        elif error.outcome is CANCELLED or (call.kind != "tool" and not self._agent_sees(error)):
            if verdict == OUTAGE:
                raise NeedsRepair(describe_long_wait(error.describe(call)))
            # The agent may be trying out a model's name or a field.
            may_adapt = call.can_go_back and self._service.good_body is None and error.status < 500
            if verdict == SETUP and not may_adapt:
                raise NeedsRepair(error.describe(call))
        return error.with_verdict(call, verdict)

    def _warn(self, error: CallError, consequence: str) -> None:
        if self._retries.is_due((self.call.name, error.status, consequence)):
            log.warning("%s %s", consequence, error.describe(self.call))


def describe_long_wait(error: str) -> str:
    return f"A call would have to wait for more than {MAX_WAIT_S / 60:.0f} minutes. {error}"


def growing_pauses_s() -> Iterator[float]:
    """Yield the pauses between a call's tries. They vary, so that calls do not return together."""
    pause_s = FIRST_PAUSE_S
    while True:
        yield pause_s * random.uniform(1.0, 1.25)
        pause_s = min(2 * pause_s, MAX_PAUSE_S)
