"""Gives each failed call a verdict, and repeats it while its server is busy or down (W82).

A failure is the sample's own unless there is independent evidence: the server cannot be reached,
fails a probe, or says "try later".
"""

from __future__ import annotations

import asyncio
import functools
import math
import random
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Literal
from urllib.parse import quote

import httpx
from attrs import define, evolve, field, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import blame, ends, wire
from quiesce.participants.gym.servers.runs.probes import HAS_EFFECTS, ServiceHealth, short_request
from quiesce.participants.rollouts.journal import Failure
from quiesce.participants.rollouts.json_values import json_of, mapping
from quiesce.participants.rollouts.reply import UNPARSABLE, Reply
from quiesce.participants.rollouts.sampling import NEUTRAL
from quiesce.participants.rollouts.trained_models import OTHER_MODEL

log = logger("quiesce.gym.agent")
Outcome = Reply | Failure
Kind = Literal["policy", "judge", "query", "tool"]

MAX_WAIT_S = 1800.0  # for a service that is busy or down
BRIEF_WAIT_S = 3.0  # for one that is probably set up wrongly
UNKNOWN_WAIT_S = 30.0  # for a tool, or for a model that has answered nothing but 500
SUSPECT_AFTER_S = 40.0  # With the strikes, this outlasts a limit per minute.
FIRST_PAUSE_S = 0.25
MAX_PAUSE_S = 8.0
STRIKES = 3  # how often a request must fail while others succeed, or bring its server down
MAX_SERVICES = 1024
SHOWN_CHARS = 300
SEND_ONCE = "x-quiesce-send-once"  # in a request of no rollout, whose caller does the repeating

# This header says whose fault an error is. It is journaled with the reply (W83).
VERDICT = "x-quiesce-verdict"
REFUSED = "refused"  # The request is at fault, and the agent may handle that.
UNPROVEN = "unproven"  # The same, but so far no agent's request has succeeded.
SERVER_ERROR = "server_error"  # A server that works has failed on this request.
UNEXPLAINED = "unexplained"  # Only this request is told to try later, again and again.
NO_ROUTE = "no_route"  # Nothing has worked on this route, so the agent may be trying it out.
OUTAGE = "outage"  # The server is busy or down.
SETUP = "setup"  # It needs a repair.
NOT_THE_SAMPLES = (NO_ROUTE, OUTAGE, SETUP)
WORDS = "x-quiesce-error-words"  # beside a verdict: the error without prompts and keys (W29)

_MODEL_NAME = re.compile(rb'"model":\s*"([^"]{0,200})"')
# The exceptions of HTTP clients for a request that was not sent, and for a lost connection.
_UNSENT = re.compile(r"Connect(Error|Timeout|or|ionRefused|ionTimeout)|PoolTimeout|ProxyError")
_LOST = re.compile(
    r"Connect|(Read|Write|RemoteProtocol|ClientOS|ClientPayload)Error|Disconnected"
    r"|SSLEOFError|BrokenPipeError|IncompleteRead"
)
_OWN_REFUSALS = (wire.TOKENS_MISSING, wire.IO_ERROR, wire.PARKED, wire.CONFLICT, wire.STALE_ATTEMPT)


class NeedsRepair(Exception):
    """A call cannot succeed until a person repairs the set-up. The message says what is wrong."""


@frozen
class OutgoingCall:
    """A request to a model or a tool.

    Attributes:
        name: What messages call its server.
        kind: A "policy" call may be a turn, and a "judge" call is never trained on. A "query" goes
            to the model server but generates nothing.
        position: Identifies it among its rollout's calls to this server, even in a later run.
        can_go_back: Whether its run can return to it after the agent has seen its error (W88).
        send: Sends it once.
        probe: Returns the status of a request outside the rollout. A model gets the given body,
            at the same URL with the same key.
        waiting: Encloses the time between two tries.
        until_open: Waits for the end of any pause.
        clock_s: Returns a time that leaves out pauses.
        mask: Removes keys from a message.
        was_sampled: Returns whether a turn of the rollout contains this text.
    """

    rollout_id: str
    server: str
    name: str
    kind: Kind
    path: str
    body: bytes = field(repr=False)
    position: object
    is_repeatable: bool
    can_go_back: bool
    send: Callable[[], Awaitable[Outcome]]
    probe: Callable[[bytes], Awaitable[int]]
    waiting: Callable[[], AbstractContextManager[None]]
    until_open: Callable[[], Awaitable[None]]
    clock_s: Callable[[], float]
    mask: Callable[[str], str]
    was_sampled: Callable[[bytes], bool]

    @property
    def model(self) -> bytes:
        found = _MODEL_NAME.search(self.body)
        return found[1] if found else b""

    def without_quotes(self, error: str) -> str:
        """Remove from an error what it quotes of this request, except for the model's name."""
        return blame.without_quotes(error, _MODEL_NAME.sub(b"", self.body).decode(errors="replace"))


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


@frozen
class _Error:
    """A failed try. Without a reply, `status` is the 502 or 504 that a proxy would send."""

    outcome: Outcome
    status: int
    text: str
    meaning: blame.Blame
    is_unreachable: bool = False

    @property
    def headers(self) -> dict[str, str]:
        return dict(self.outcome.headers) if isinstance(self.outcome, Reply) else {}

    def refuses_our_sampling(self, call: OutgoingCall) -> bool:
        """Return whether it names a sampling field that the agent has not sent itself."""
        is_refusal = self.meaning == blame.UNKNOWN and self.status in (400, 422)
        names = (name for name in NEUTRAL if name in self.text and name.encode() not in call.body)
        return call.kind == "policy" and is_refusal and any(names)

    def words(self, call: OutgoingCall) -> str:
        words = " ".join(call.without_quotes(call.mask(self.text)).split())[:SHOWN_CHARS]
        advice = " Check `sampling` or --sampling." if self.refuses_our_sampling(call) else ""
        return words + advice

    def describe(self, call: OutgoingCall) -> str:
        words = self.words(call)
        if self.is_unreachable:
            return (
                f"{call.name} cannot be reached. Check its URL, and that it is running. The error "
                f"was: {words}"
            )
        if isinstance(self.outcome, Failure):
            return f"{call.name} did not answer in time."
        return f"{call.name} answered {self.status}: {words}"

    def with_verdict(self, call: OutgoingCall, verdict: str) -> Outcome:
        if isinstance(self.outcome, Failure):
            return evolve(self.outcome, verdict=verdict)
        added = (VERDICT, verdict), (WORDS, quote(self.words(call)))
        return evolve(self.outcome, headers=(*self.outcome.headers, *added))


@define
class _Tries:
    """The evidence against one request.

    Attributes:
        error: What its last try got. That was sent at `sent_s`.
        since_s: When errors of this meaning began, on the call's clock.
        strikes: How often in a row it was turned away while others succeeded.
        crashes: How often it has lost its connection or its server, which had seemed to work.
        was_down: Whether the server then failed a probe.
        was_alone: Whether no other call was in flight beside the last try.
    """

    error: _Error | None = None
    sent_s: float = 0.0
    since_s: float = 0.0
    recoveries: int = 0
    strikes: int = 0
    crashes: int = 0
    was_down: bool = False
    was_alone: bool = False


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
                self._warn(call, error, "Calls wait, and are sent again.")
                await asyncio.sleep(pause_s)
                await call.until_open()

    async def _send(self, call: OutgoingCall, service: ServiceHealth, tries: _Tries) -> Outcome:
        """Make one try, and record what it shows."""
        tries.sent_s = now_s()
        with service.sending() as is_alone:
            outcome = await call.send()
        tries.was_alone = is_alone()
        earlier = tries.error
        error = tries.error = _error_of(call, outcome)
        if error is None and isinstance(outcome, Reply) and outcome.status < 300:
            self._answering.add(call.server)
            service.good_body = call.body
            service.worked_at_s = max(service.worked_at_s, tries.sent_s)
            service.recoveries += earlier is not None
        elif error is not None:
            if error.meaning == blame.TRY_LATER:
                self._answering.add(call.server)
            if earlier is None or earlier.status != error.status:
                tries.since_s = call.clock_s()
        return outcome

    @contextmanager
    def _counting(self, error: _Error) -> Iterator[None]:
        name = wire.RATE_LIMITED_CALLS if error.status == 429 else wire.RETRIED_CALLS
        self.waiting[name] += 1
        try:
            yield
        finally:
            self.waiting[name] -= 1

    async def _verdict(
        self, call: OutgoingCall, service: ServiceHealth, error: _Error, tries: _Tries
    ) -> str:
        """Return whose fault an error is, or "" to leave that to the reply alone (W50)."""
        has_worked = service.good_body is not None
        is_unknown = error.meaning == blame.UNKNOWN
        is_servers = error.status >= 500 or error.status == 408
        if call.kind == "tool" and error.status == 500 and is_unknown:
            return SERVER_ERROR  # An app that raises on any body would fail a probe too.
        may_lack_route = not has_worked and _may_lack_route(call, error)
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

    def _has_sampled_model(self, call: OutgoingCall, error: _Error) -> bool:
        """Return whether a server that works lacks a model whose name the policy has written."""
        is_named = bool(call.model) and call.model in error.text.encode(errors="replace")
        is_missing = is_named and error.status in (400, 404) and call.server in self._answering
        return is_missing and call.was_sampled(call.model)

    def _seems_misconfigured(
        self, call: OutgoingCall, service: ServiceHealth, error: _Error, tries: _Tries
    ) -> bool:
        """Return whether a model that has never worked has had enough time to start."""
        if call.kind == "tool" or service.worked_at_s > -math.inf or error.meaning != blame.UNKNOWN:
            return False
        waited_s = call.clock_s() - tries.since_s
        if self._waits_for_start or call.server in self._answering or error.status != 502:
            return error.status == 500 and waited_s >= UNKNOWN_WAIT_S
        return waited_s >= BRIEF_WAIT_S

    def _waits(self, call: OutgoingCall, error: _Error, waited_s: float, pause_s: float) -> bool:
        """Return whether a call is sent again after this pause, unseen by its agent."""
        if not (self.repeats and call.is_repeatable) or waited_s + pause_s > MAX_WAIT_S:
            return False
        if call.kind != "tool":
            patience_s = self.setback_of(call.rollout_id).patience_s
            return waited_s < patience_s or not _agent_sees(call, error)
        key = call.server, error.status
        if waited_s >= UNKNOWN_WAIT_S and error.meaning == blame.TRY_LATER:
            self._usual_statuses.add(key)
            self._warn(call, error, "Waiting did not help, so agents now get this status at once.")
        return key not in self._usual_statuses and max(waited_s, pause_s) < UNKNOWN_WAIT_S

    def _for_agent(
        self, call: OutgoingCall, service: ServiceHealth, error: _Error, verdict: str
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

    def _warn(self, call: OutgoingCall, error: _Error, consequence: str) -> None:
        if self.may_warn((call.name, error.status, consequence)):
            log.warning("%s %s", consequence, error.describe(call))

    def may_warn(self, topic: object) -> bool:
        """Return True at most once a minute for each topic."""
        is_due = now_s() - self._warned_at_s.get(topic, -math.inf) >= 60
        if is_due:
            self._warned_at_s[topic] = now_s()
        return is_due


def verdict_on(outcome: Outcome | None) -> str:
    """Return whose fault `Retries` has found this error to be, or "" if it has no verdict."""
    if isinstance(outcome, Reply):
        return dict(outcome.headers).get(VERDICT, "")
    return "" if outcome is None else outcome.verdict


def describe_long_wait(error: str) -> str:
    return f"A call would have to wait for more than {MAX_WAIT_S / 60:.0f} minutes. {error}"


def _agent_sees(call: OutgoingCall, error: _Error) -> bool:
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
        is_known_up = not is_suspect and service.worked_at_s > service.failed_at_s
        is_up = not tries.was_down or is_known_up or (await _probe(call, service) or 200) < 500
        await call.until_open()
    return is_up


async def _verdict_on_failure(
    call: OutgoingCall, service: ServiceHealth, error: _Error, tries: _Tries
) -> str:
    """Judge a server's error, a timeout or a lost connection."""
    has_failed_probe = service.failed_at_s > tries.sent_s and service.failed_status >= 500
    status = service.failed_status if has_failed_probe else await _probe(call, service)
    if status is None:
        return OUTAGE if error.is_unreachable else SERVER_ERROR
    tries.was_down = status >= 500
    if not tries.was_down:
        if not error.is_unreachable:
            return SERVER_ERROR if error.meaning == blame.UNKNOWN else OUTAGE
        if _UNSENT.search(error.text):
            return OUTAGE
    tries.crashes += 1
    is_culprit = tries.crashes >= STRIKES and (tries.was_alone or not tries.was_down)
    return SERVER_ERROR if is_culprit else OUTAGE


async def _verdict_on_turning_away(
    call: OutgoingCall, service: ServiceHealth, error: _Error, tries: _Tries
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
        return UNEXPLAINED if tries.strikes >= STRIKES else OUTAGE
    tries.strikes = 0
    # A model is missing for a moment while its adapter is loaded again.
    may_be_loading = error.status == 404 and has_worked and waited_s < BRIEF_WAIT_S
    return OUTAGE if error.meaning == blame.TRY_LATER or may_be_loading else SETUP


async def _verdict_on_refusal(
    call: OutgoingCall, service: ServiceHealth, error: _Error, tries: _Tries
) -> str:
    """Judge a model's claim that the request is at fault."""
    if error.meaning == blame.UNKNOWN:
        has_failed_probe = service.failed_at_s > tries.sent_s
        status = service.failed_status if has_failed_probe else await _probe(call, service)
        if status == error.status:
            return OUTAGE if call.clock_s() - tries.since_s < BRIEF_WAIT_S else SETUP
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


def status_of(outcome: Outcome) -> int:
    """Return 200 for a model's success, and otherwise its status or the one that a proxy sends."""
    if isinstance(outcome, Failure):
        return 504 if "Timeout" in outcome.kind and not _UNSENT.search(outcome.kind) else 502
    error = blame.error_in(outcome.status, outcome.body)
    return 200 if error is None else blame.real_status(outcome.status, error)


def _may_lack_route(call: OutgoingCall, error: _Error) -> bool:
    """Return whether an error may only mean that the server does not offer this API."""
    if blame.blame_for(httpx.codes.NOT_FOUND, error.text) != blame.UNKNOWN:
        return False  # Its words name another cause.
    if call.path.endswith("/chat/completions"):  # This is missing only for base models.
        return error.status in (404, 405, 501) or "chat template" in error.text
    return blame.may_lack_route(error.status) or error.status == 400


def _error_of(call: OutgoingCall, outcome: Outcome) -> _Error | None:
    """Return a server's error, or None if the outcome goes to the agent as it is."""
    if isinstance(outcome, Reply):
        return _tool_error(outcome) if call.kind == "tool" else _model_error(call, outcome)
    status = status_of(outcome)
    if status == 502 and not (_UNSENT.search(outcome.kind) or _LOST.search(outcome.kind)):
        return None
    words = f"{outcome.kind}: {outcome.message}"
    return _Error(outcome, status, words, blame.blame_for(status, words), status == 502)


def _model_error(call: OutgoingCall, reply: Reply) -> _Error | None:
    headers = dict(reply.headers)
    if wire.ROW in headers or ends.HEADER in headers or UNPARSABLE in reply.headers:
        return None
    if (text := blame.error_in(reply.status, reply.body)) is None:
        return None
    own = mapping(mapping(json_of(reply.body)).get("error"))
    code = own.get("code") if "detail" in own else None
    if code in _OWN_REFUSALS:
        return None
    status = blame.real_status(reply.status, text)
    if code in (wire.UNREACHABLE, wire.GENERATION_ABORTED) or wire.NO_REPLY in headers:
        text = str(own.get("detail", text))
        is_setup = blame.blame_for(status, text) == blame.SETUP
        return _Error(reply, status, text, blame.SETUP if is_setup else blame.UNKNOWN, True)
    # Searching a long prompt is slow, and a busy server, which refuses many calls, quotes none.
    words = text if status in blame.STATUSES else call.without_quotes(text)
    meaning = blame.blame_for(status, words, has_retry_after=retry_after_s(headers) is not None)
    return _Error(reply, status, text, meaning)


def _tool_error(reply: Reply) -> _Error | None:
    """Return a tool's error. Its words do not count, because they may quote the agent."""
    headers = dict(reply.headers)
    if not (asks_to_wait(reply) or reply.status in (500, 502, 504)):
        return None
    if headers.get(ends.HEADER) == ends.SANDBOX:  # What the call needs is gone.
        return None
    meaning: blame.Blame = blame.TRY_LATER if asks_to_wait(reply) else blame.UNKNOWN
    text = reply.body.decode(errors="replace")
    return _Error(reply, reply.status, text, meaning, wire.NO_REPLY in headers)


def asks_to_wait(reply: Reply) -> bool:
    """Return whether a tool says "try later", or reports an outage."""
    headers = dict(reply.headers)
    has_time = reply.status >= 500 and "retry-after" in headers
    return has_time or reply.status in (429, 503) or ends.HEADER in headers


def growing_pauses_s() -> Iterator[float]:
    """Yield the pauses between a call's tries. They vary, so that calls do not return together."""
    pause_s = FIRST_PAUSE_S
    while True:
        yield pause_s * random.uniform(1.0, 1.25)
        pause_s = min(2 * pause_s, MAX_PAUSE_S)


def retry_after_s(headers: Mapping[str, str]) -> float | None:
    """Return the seconds that a response asks its client to wait, if it says so."""
    for name, unit_s in (("retry-after-ms", 0.001), ("retry-after", 1.0)):
        try:
            return _bounded(float(headers.get(name, "")) * unit_s)
        except ValueError:
            continue
    try:
        when = parsedate_to_datetime(headers.get("retry-after", ""))
    except ValueError:
        return None
    return _bounded((when.replace(tzinfo=when.tzinfo or UTC) - datetime.now(UTC)).total_seconds())


def _bounded(wait_s: float) -> float:
    """Clamp a wait to between 50 ms and one day."""
    return max(0.05, min(wait_s, 86_400.0))
