"""Gives each failed call a verdict, and repeats it while its server is busy or down (W82).

A failure is the sample's own unless there is independent evidence: the server cannot be reached,
fails a probe, or says "try later".
"""

from __future__ import annotations

import asyncio
import functools
import math
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from attrs import define, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import blame, wire
from quiesce.participants.gym.servers.runs.call_errors import (
    NO_ROUTE,
    OUTAGE,
    REFUSED,
    SERVER_ERROR,
    SETUP,
    UNEXPLAINED,
    UNPROVEN,
    CallError,
    Outcome,
    OutgoingCall,
    call_error_of,
    retry_after_s,
    suggests_no_route,
)
from quiesce.participants.gym.servers.runs.probes import ServiceHealth
from quiesce.participants.rollouts.model_apis.prompts import HAS_EFFECTS, short_request
from quiesce.participants.rollouts.reply import Reply
from quiesce.participants.rollouts.trained_models import OTHER_MODEL

log = logger("quiesce.gym.agent")
MAX_WAIT_S = 1800.0  # for a service that is busy or down
BRIEF_WAIT_S = 3.0  # for one that is probably set up wrongly
UNKNOWN_WAIT_S = 30.0  # for a tool, or for a model that has answered nothing but 500
SUSPECT_AFTER_S = 40.0  # With the strikes, this outlasts a limit per minute.
# A scout is a run that gets a judge's error while others wait, to show whether it has a fallback.
FIRST_SCOUT_S = 15.0
NEXT_SCOUT_S = 120.0
FIRST_PAUSE_S = 0.25
MAX_PAUSE_S = 8.0
STRIKES = 3  # how often a request must fail while others succeed, or bring its server down
MAX_SERVICES = 1024
_IF_OPTIONAL = " If the agent can do without it, make the call in a `quiesce.gym.step`."
SEND_ONCE = "x-quiesce-send-once"  # in a request of no rollout, whose caller does the repeating


class NeedsRepair(Exception):
    """A call cannot succeed until a person repairs the set-up. The message says what is wrong."""


@frozen
class Setback:
    """What remains of a rollout's withheld runs (W88).

    Attributes:
        patience_s: How long its calls to judges now wait before the agent sees their errors.
        turns: How many turns preceded its first failed tool call.
    """

    waited_s: float = 0.0
    patience_s: float = 0.0
    turns: int = 0


@define
class _Tries:
    """The evidence against one request.

    Attributes:
        error: What its last try got. That was sent at `sent_s`.
        since_s: When errors of this meaning began, on the call's clock.
        strikes: How often in a row it was turned away while others succeeded.
        crashes: How often it has lost its connection or its server, which had seemed to work.
        was_down: Whether the server then failed a probe.
        met_outage: Whether the server had just failed a probe when the last try was sent.
        was_alone: Whether no other call was in flight beside the last try.
    """

    error: CallError | None = None
    sent_s: float = 0.0
    since_s: float = 0.0
    recoveries: int = 0
    strikes: int = 0
    crashes: int = 0
    was_down: bool = False
    met_outage: bool = False
    was_alone: bool = False

    def status_beside(self, service: ServiceHealth) -> int:
        """Return the status of a probe that failed during the last try or just before, or 0."""
        is_beside = self.met_outage or service.failed_at_s > self.sent_s
        return service.failed_status if is_beside else 0


class Retries:
    """Handles the failed calls of one agent server, and collects the evidence from all of them.

    Args:
        repeats: Whether calls wait, and runs go back to them. Otherwise an outage ends its run.
        waits_for_start: Whether a server that has never answered may still be starting.
        waits_for_tools: Whether runs go back to failed tool calls too.
    """

    def __init__(
        self, *, repeats: bool = True, waits_for_start: bool = True, waits_for_tools: bool = True
    ) -> None:
        self.repeats = repeats
        self.waits_for_tools = waits_for_tools
        self.setbacks: dict[str, Setback] = {}  # by rollout
        self.waiting = Counter[str]()  # the calls between two tries, under their names in a report
        self._waits_for_start = waits_for_start
        self._service = functools.lru_cache(MAX_SERVICES)(lambda *_: ServiceHealth())
        self._tool_ends = functools.lru_cache(MAX_SERVICES)(lambda *_: list[float]())
        self._tool_route = functools.lru_cache(MAX_SERVICES)(lambda *_: ServiceHealth())
        self._suspects: dict[str, dict[object, _Tries]] = {}  # by rollout, for its next run
        self._with_fallback = set[str]()
        self._next_scout_s: dict[str, float] = {}
        self._answering = set[str]()
        self._usual_statuses = set[tuple[str, int]]()  # of tools, for which waiting did not help
        self._warned_at_s: dict[object, float] = {}

    def setback_of(self, rollout_id: str) -> Setback:
        return self.setbacks.get(rollout_id) or Setback()

    def forget(self, rollout_id: str) -> None:
        self.setbacks.pop(rollout_id, None)
        self._suspects.pop(rollout_id, None)

    async def outcome_of(self, call: OutgoingCall) -> Outcome:
        """Send a call until there is an outcome for the agent. Raises NeedsRepair."""
        route = () if call.kind == "tool" else (call.path, call.model)
        service = self._service(call.server, *route)
        tries = _Tries()
        if call.rollout_id in self.setbacks:
            tries = self._suspects.get(call.rollout_id, {}).pop((call.server, call.position), tries)
        try:
            return await self._repeat(call, service, tries)
        finally:
            service.end_trial(tries)

    async def _repeat(self, call: OutgoingCall, service: ServiceHealth, tries: _Tries) -> Outcome:
        pauses_s = growing_pauses_s()
        failed_at_s = math.inf
        while True:
            is_up = await _take_turn(call, service, tries)
            outcome = await self._send(call, service, tries) if is_up else None
            if (error := tries.error) is None:
                assert outcome is not None
                return outcome
            failed_at_s = min(failed_at_s, call.clock_s())
            with call.waiting(), self._counting(error):
                verdict = await self._verdict(call, service, error, tries) if is_up else OUTAGE
                service.end_trial(tries)
                if verdict == OUTAGE and self._seems_misconfigured(call, service, error, tries):
                    verdict = SETUP
                pause_s = next(pauses_s)
                if requested_s := retry_after_s(error.headers):
                    pause_s = requested_s + random.uniform(0.0, min(pause_s, 1.0))
                waited_s = call.clock_s() - failed_at_s
                # A session's error may be from an earlier run, and then is not for this agent.
                must_send = not (is_up or call.is_repeatable) and waited_s < MAX_WAIT_S
                if verdict != OUTAGE or not (
                    must_send or self._waits(call, error, waited_s, pause_s)
                ):
                    if verdict == OUTAGE and tries.crashes:
                        suspects = self._suspects.setdefault(call.rollout_id, {})
                        suspects[call.server, call.position] = tries
                    return self._for_agent(call, service, error, verdict)
                advice = _IF_OPTIONAL if call.kind == "judge" else ""
                self._warn(call, error, f"Calls wait, and are sent again.{advice}")
                await asyncio.sleep(pause_s)
                await call.until_open()

    async def _send(self, call: OutgoingCall, service: ServiceHealth, tries: _Tries) -> Outcome:
        """Make one try, and record what it shows."""
        tries.sent_s = now_s()
        tries.met_outage = service.is_failing and now_s() - service.failed_at_s < BRIEF_WAIT_S
        with service.sending() as is_alone:
            outcome = await call.send()
        tries.was_alone = is_alone()
        earlier = tries.error
        error = tries.error = call_error_of(call, outcome)
        if error is None and isinstance(outcome, Reply) and outcome.status < 300:
            self._answering.add(call.server)
            service.good_body = call.body
            service.record_success(tries.sent_s)
            service.recoveries += earlier is not None
        elif error is not None:
            if error.meaning == blame.TRY_LATER:
                self._answering.add(call.server)
            if earlier is None or earlier.status != error.status:
                tries.since_s = call.clock_s()
        return outcome

    @contextmanager
    def _counting(self, error: CallError) -> Iterator[None]:
        name = wire.RATE_LIMITED_CALLS if error.status == 429 else wire.RETRIED_CALLS
        self.waiting[name] += 1
        try:
            yield
        finally:
            self.waiting[name] -= 1

    async def _verdict(
        self, call: OutgoingCall, service: ServiceHealth, error: CallError, tries: _Tries
    ) -> str:
        """Return whose fault an error is, or "" to leave that to the reply alone (W50)."""
        has_worked = service.good_body is not None
        is_unknown = error.meaning == blame.UNKNOWN
        is_servers = error.status >= 500 or error.status == 408
        if call.kind == "tool" and error.status == 500 and is_unknown:
            return SERVER_ERROR  # An app that raises on any body would fail a probe too.
        may_lack_route = not has_worked and suggests_no_route(call, error)
        # An engine that dies may still say so, but one that is merely full has a status for that.
        may_have_died = is_unknown or (tries.was_down and error.status not in blame.STATUSES)
        if is_servers and may_have_died and not may_lack_route:
            return await _verdict_on_failure(call, service, error, tries)
        if not self.repeats or (call.kind == "query" and error.meaning != blame.TRY_LATER):
            return ""
        if call.kind == "tool":
            return OUTAGE
        if error.refuses_our_sampling(call):
            return SETUP
        if may_lack_route and await _probe(call, service) != 200:
            return NO_ROUTE
        if error.meaning == blame.SETUP and not has_worked and self._has_sampled_model(call, error):
            return REFUSED
        if error.meaning in (blame.TRY_LATER, blame.SETUP):
            return await _verdict_on_turning_away(call, service, error, tries)
        return await _verdict_on_refusal(call, service, error, tries)

    def _has_sampled_model(self, call: OutgoingCall, error: CallError) -> bool:
        """Return whether a server that works lacks a model whose name the policy has written."""
        is_named = bool(call.model) and call.model in error.text.encode(errors="replace")
        is_missing = is_named and error.status in (400, 404) and call.server in self._answering
        return is_missing and call.was_sampled(call.model)

    def _seems_misconfigured(
        self, call: OutgoingCall, service: ServiceHealth, error: CallError, tries: _Tries
    ) -> bool:
        """Return whether a model that has never worked has had enough time to start."""
        if call.kind == "tool" or service.worked_at_s > -math.inf or error.meaning != blame.UNKNOWN:
            return False
        waited_s = call.clock_s() - tries.since_s
        if self._waits_for_start or call.server in self._answering or error.status != 502:
            return error.status == 500 and waited_s >= UNKNOWN_WAIT_S
        return waited_s >= BRIEF_WAIT_S

    def _waits(self, call: OutgoingCall, error: CallError, waited_s: float, pause_s: float) -> bool:
        """Return whether a call is sent again after this pause, unseen by its agent."""
        if not (self.repeats and call.is_repeatable) or waited_s + pause_s > MAX_WAIT_S:
            return False
        if call.kind != "tool":
            patience_s = self.setback_of(call.rollout_id).patience_s
            if waited_s < patience_s or not _agent_sees(call, error):
                return True
            return error.status != 401 and call.risks_turns() and self._spares(call, waited_s)
        key = call.server, error.status
        if waited_s >= UNKNOWN_WAIT_S and error.meaning == blame.TRY_LATER:
            self._usual_statuses.add(key)
            self._warn(call, error, "Waiting did not help, so agents now get this status at once.")
        return key not in self._usual_statuses and max(waited_s, pause_s) < UNKNOWN_WAIT_S

    def _spares(self, call: OutgoingCall, waited_s: float) -> bool:
        """Return whether a run that may lose turns by going back waits for its judge instead (W88).

        Now and then one run gets the error, to show whether agents have a fallback.
        """
        if call.name in self._with_fallback:
            return False
        if waited_s < FIRST_SCOUT_S or now_s() < self._next_scout_s.get(call.name, -math.inf):
            return True
        self._next_scout_s[call.name] = now_s() + NEXT_SCOUT_S
        return False

    def record_fallback(self, name: str) -> None:
        """Note that an agent has had another model answer in place of this server's."""
        self._with_fallback.add(name)

    def _for_agent(
        self, call: OutgoingCall, service: ServiceHealth, error: CallError, verdict: str
    ) -> Outcome:
        """Return the error with its verdict. Raises NeedsRepair if it is not for the agent."""
        if verdict in (SERVER_ERROR, UNEXPLAINED):
            self._warn(
                call, error, "A request fails although its server works, so its agent is told."
            )
        elif not (verdict and self.repeats):
            return error.outcome
        elif call.kind != "tool" and not _agent_sees(call, error):
            if verdict == OUTAGE:
                raise NeedsRepair(describe_long_wait(error.describe(call)))
            # The agent may be trying out a model's name or a field.
            may_adapt = call.can_go_back and service.good_body is None and error.status < 500
            if verdict == SETUP and not may_adapt:
                raise NeedsRepair(error.describe(call))
        return error.with_verdict(call, verdict)

    def record_tool_success(self, server: str, path: str) -> None:
        self._tool_route(server, path).worked_at_s = now_s()

    def is_part_of_task(self, rollout_id: str, server: str, path: str, status: int) -> bool:
        """Count a run whose last call to a tool got this status, and return whether to score it.

        That is so if the rollout keeps ending this way, although the route works in between.
        """
        ends_s = self._tool_ends(rollout_id, server, path, status)
        if not ends_s or self._tool_route(server, path).worked_at_s > ends_s[-1]:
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
        return True

    def _warn(self, call: OutgoingCall, error: CallError, consequence: str) -> None:
        if self.may_warn((call.name, error.status, consequence)):
            log.warning("%s %s", consequence, error.describe(call))

    def may_warn(self, topic: object) -> bool:
        """Return True at most once a minute for each topic."""
        is_due = now_s() - self._warned_at_s.get(topic, -math.inf) >= 60
        if is_due:
            self._warned_at_s[topic] = now_s()
        return is_due


def describe_long_wait(error: str) -> str:
    return f"A call would have to wait for more than {MAX_WAIT_S / 60:.0f} minutes. {error}"


def _agent_sees(call: OutgoingCall, error: CallError) -> bool:
    """Return whether the agent gets the first chance to overcome a model's error (W88)."""
    is_judge = call.kind == "judge" or OTHER_MODEL in error.headers
    return call.can_go_back and (is_judge or error.status == 401)


async def _take_turn(call: OutgoingCall, service: ServiceHealth, tries: _Tries) -> bool:
    """Wait until the call may be sent. Return False if its server is still down."""
    if not tries.was_down and service.on_trial is None:
        return True
    is_suspect = tries.was_down and tries.crashes >= STRIKES - 1
    with call.waiting():
        await service.wait_for_turn(tries, is_suspect=is_suspect)
        is_known_up = not (is_suspect or service.is_failing)
        is_up = not tries.was_down or is_known_up or (await _probe(call, service) or 200) < 500
        await call.until_open()
    return is_up


async def _verdict_on_failure(
    call: OutgoingCall, service: ServiceHealth, error: CallError, tries: _Tries
) -> str:
    """Judge a server's error, a timeout or a lost connection."""
    known = tries.status_beside(service)
    status = known if known >= 500 else await _probe(call, service)
    if status is None:
        return OUTAGE if error.is_unreachable else SERVER_ERROR
    tries.was_down = status >= 500
    if not tries.was_down:
        if not error.is_unreachable:
            return SERVER_ERROR if error.meaning == blame.UNKNOWN else OUTAGE
        if error.was_never_sent:
            return OUTAGE
        if not call.is_repeatable:  # Only a new sample could take its place.
            return SERVER_ERROR
    tries.crashes += 1
    is_culprit = tries.crashes >= STRIKES and (tries.was_alone or not tries.was_down)
    return SERVER_ERROR if is_culprit else OUTAGE


async def _verdict_on_turning_away(
    call: OutgoingCall, service: ServiceHealth, error: CallError, tries: _Tries
) -> str:
    """Judge a model's claim that it is busy or needs a repair."""
    waited_s = call.clock_s() - tries.since_s
    has_worked = service.good_body is not None
    if error.meaning == blame.TRY_LATER:
        # If waiting has helped another call, it may yet help this one.
        if waited_s < SUSPECT_AFTER_S or tries.recoveries != service.recoveries:
            tries.recoveries = service.recoveries
            tries.strikes = 0
            return OUTAGE
    elif error.status in blame.STATUSES and not has_worked:
        return SETUP  # An account that is nearly empty may still pay for a short probe.
    if await _probe(call, service, is_full_size=True) == 200:
        tries.strikes += 1
        if tries.strikes < STRIKES:
            return OUTAGE
        return SERVER_ERROR if error.status == 500 else UNEXPLAINED
    tries.strikes = 0
    # A model is missing for a moment while its adapter is loaded again.
    may_be_loading = error.status == 404 and has_worked and waited_s < BRIEF_WAIT_S
    return OUTAGE if error.meaning == blame.TRY_LATER or may_be_loading else SETUP


async def _verdict_on_refusal(
    call: OutgoingCall, service: ServiceHealth, error: CallError, tries: _Tries
) -> str:
    """Judge a model's claim that the request is at fault."""
    if error.meaning == blame.UNKNOWN:
        if await _probe(call, service) == error.status:
            return OUTAGE if call.clock_s() - tries.since_s < BRIEF_WAIT_S else SETUP
        if tries.status_beside(service) == error.status:  # An outage has just ended.
            return OUTAGE
    if service.good_body is not None or error.status >= 500:
        return REFUSED
    if call.kind == "policy" and OTHER_MODEL not in error.headers:
        return UNPROVEN  # The trainer sees whether every first call is refused (O3).
    body = short_request(call.body, keeps_settings=True)
    return SETUP if body and await call.probe(body) == error.status else REFUSED


async def _probe(
    call: OutgoingCall, service: ServiceHealth, *, is_full_size: bool = False
) -> int | None:
    """Return the status that the call's server gives other requests, or None if there are none."""
    bodies = [b""]
    if call.kind != "tool":
        short = short_request(call.body)
        good = None if HAS_EFFECTS.search(service.good_body or b"") else service.good_body
        # What a model generates can make a probe fail too, and a server may not take greetings.
        choices = [good or short] if is_full_size else [short, good or short, short]
        if not (bodies := [body for body in choices if body]):
            return None

    async def best_status() -> int:
        statuses = []
        for body in bodies:
            statuses.append(await call.probe(body))
            if statuses[-1] in (200, 429, 504):
                break
        return min(statuses)

    return await service.status(best_status)


def growing_pauses_s() -> Iterator[float]:
    """Yield the pauses between a call's tries. They vary, so that calls do not return together."""
    pause_s = FIRST_PAUSE_S
    while True:
        yield pause_s * random.uniform(1.0, 1.25)
        pause_s = min(2 * pause_s, MAX_PAUSE_S)
