"""Repeats a job's failed calls until they succeed, or until it is known who is at fault (W82).

`blame` says what one reply means. Where that is not enough, other requests decide: an error belongs
to a request if the service answers others meanwhile. Without other traffic, a probe is sent.
"""

from __future__ import annotations

import asyncio
import functools
import json
import math
import random
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Literal
from urllib.parse import quote

import httpx
from attrs import define, evolve, field, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import blame, ends, wire
from quiesce.participants.rollouts.journal import Failure
from quiesce.participants.rollouts.json_values import json_of, mapping
from quiesce.participants.rollouts.reply import UNPARSABLE, Reply

log = logger("quiesce.gym.agent")
Outcome = Reply | Failure
Kind = Literal["policy", "judge", "query", "tool"]

MAX_WAIT_S = 1800.0  # for a service that is busy or down
BRIEF_WAIT_S = 3.0  # for one that is probably set up wrongly
UNKNOWN_WAIT_S = 30.0  # for a tool, or for a model that gives every request an unknown 5xx
SUSPECT_AFTER_S = 40.0  # With the strikes, this outlasts a limit per minute.
FIRST_PAUSE_S = 0.25
MAX_PAUSE_S = 8.0
PROBE_TIMEOUT_S = 600.0
STRIKES = 3  # how often a request must fail while others succeed
MAX_SERVICES = 1024
SHOWN_CHARS = 300
SEND_ONCE = "x-quiesce-send-once"  # in a request of no rollout, whose caller does the repeating

# This header says why an error was passed on to the agent. It is journaled with the reply (W83).
VERDICT = "x-quiesce-verdict"
REFUSED = "refused"  # The request is at fault, and the agent may handle that.
UNPROVEN = "unproven"  # The same, but so far only a probe has succeeded, and no agent's request.
UNEXPLAINED = "unexplained"  # Only this request fails, but the server does not blame it.
NO_ROUTE = "no_route"  # Nothing has worked on this route, so the agent may be trying it out.
WORDS = "x-quiesce-error-words"  # beside a verdict: the error without prompts and keys (W29)

_MODEL_NAME = re.compile(rb'"model":\s*"([^"]{0,200})"')
# With these, a provider extends a stored conversation or calls tools itself.
_HAS_EFFECTS = re.compile(rb'"(conversation|container|mcp_servers|server_label)":')
# The exceptions of HTTP clients for a connection that was refused or lost.
_CONNECTION_ERROR = re.compile(
    r"Connect|(Read|Write|RemoteProtocol|Proxy|ClientOS|ClientPayload)Error|Disconnected"
    r"|SSLEOFError|BrokenPipeError|IncompleteRead"
)
_OWN_REFUSALS = (wire.TOKENS_MISSING, wire.IO_ERROR, wire.PARKED, wire.CONFLICT, wire.STALE_ATTEMPT)
_IF_OPTIONAL = " If the agent has a fallback of its own, make the call in a `quiesce.gym.step`."
_GREETING = "Say OK."
_PROBE_PROMPTS = {
    "messages": [{"role": "user", "content": _GREETING}],
    "contents": [{"role": "user", "parts": [{"text": _GREETING}]}],
    **dict.fromkeys(("prompt", "input", "text"), _GREETING),
}
_PROBE_LIMITS = dict.fromkeys(("max_tokens", "max_completion_tokens", "max_output_tokens"), 64)


class NeedsRepair(Exception):
    """A call cannot succeed until a person repairs the set-up. The message says what is wrong."""


@frozen
class RepeatableCall:
    """A request that is safe to repeat.

    Attributes:
        name: What messages call its server.
        kind: A "policy" call may be a turn, and a "judge" call is never trained on. A "query" goes
            to the model server but generates nothing.
        send: Sends it once.
        probe: Sends another body to the same URL with the same key, outside the rollout.
        waiting: Encloses the time between two tries.
        until_open: Waits for the end of any pause.
        clock_s: Returns a time that leaves out pauses.
        mask: Removes keys from a message.
    """

    server: str
    name: str
    kind: Kind
    path: str
    body: bytes = field(repr=False)
    send: Callable[[], Awaitable[Outcome]]
    probe: Callable[[bytes], Awaitable[Outcome]]
    waiting: Callable[[], AbstractContextManager[None]]
    until_open: Callable[[], Awaitable[None]]
    clock_s: Callable[[], float]
    mask: Callable[[str], str]

    def without_quotes(self, error: str) -> str:
        """Remove from an error what it quotes of this request, except for the model's name."""
        return blame.without_quotes(error, _MODEL_NAME.sub(b"", self.body).decode(errors="replace"))


@define
class _Service:
    """What is known about one model on one route of a server.

    Attributes:
        good_body: The last request of an agent that succeeded.
        worked_at_s: When the latest successful request was sent.
        failed_at_s: When the latest failed probe was sent.
        recoveries: How many calls have succeeded after waiting.
    """

    good_body: bytes | None = field(default=None, repr=False)
    may_be_trained: bool = True
    worked_at_s: float = -math.inf
    failed_at_s: float = -math.inf
    recoveries: int = 0
    probing: asyncio.Lock = field(factory=asyncio.Lock)


@frozen
class _Error:
    """A failed try. For a lost connection, `reply` is the 502 or 504 that a proxy would send."""

    reply: Reply
    status: int
    text: str
    meaning: blame.Blame
    is_unreachable: bool = False

    def words(self, call: RepeatableCall) -> str:
        return " ".join(call.without_quotes(call.mask(self.text)).split())[:SHOWN_CHARS]

    def describe(self, call: RepeatableCall) -> str:
        words = self.words(call)
        if self.is_unreachable:
            return (
                f"{call.name} cannot be reached. Check its URL, and that it is running. The error "
                f"was: {words}"
            )
        return f"{call.name} answered {self.status}: {words}"


@define
class _Suspicion:
    """The evidence against one request.

    Attributes:
        sent_s: When it was first sent.
        strikes: How often in a row it has failed while others succeeded.
        meaning: What its latest errors mean, and `since_s` is when those began.
    """

    sent_s: float
    recoveries: int = 0
    strikes: int = 0
    meaning: blame.Blame | None = None
    since_s: float = 0.0

    def record(self, error: _Error, at_s: float) -> None:
        if error.meaning != self.meaning:
            self.meaning = error.meaning
            self.since_s = at_s


class Retries:
    """Repeats the failed calls of one agent server, and collects the evidence from all of them.

    Args:
        waits_for_start: Whether a server that has never answered may still be starting.
    """

    def __init__(self, *, waits_for_start: bool) -> None:
        self._waits_for_start = waits_for_start
        self._service = functools.lru_cache(MAX_SERVICES)(lambda *_: _Service())
        self._tool_ends = functools.lru_cache(MAX_SERVICES)(lambda *_: list[float]())
        self._tool_route = functools.lru_cache(MAX_SERVICES)(lambda *_: _Service())
        self.waiting = Counter[str]()  # the calls between two tries, under their names in a report
        self._answering = set[str]()
        self._usual_statuses = set[tuple[str, int]]()  # of tools, for which waiting did not help
        self._warned_at_s: dict[tuple[str, int, str], float] = {}

    async def outcome_of(self, call: RepeatableCall) -> Outcome:
        """Send a call until there is an outcome for the agent. Raises NeedsRepair."""
        if call.kind == "tool":
            service = self._service(call.server)
        else:
            model = _MODEL_NAME.search(call.body)
            service = self._service(call.server, call.path, model and model[1])
        suspicion = _Suspicion(now_s())
        pauses_s = growing_pauses_s()
        deadline_s = math.inf
        while True:
            sent_s = now_s()
            outcome = await call.send()
            error = _tool_error(outcome) if call.kind == "tool" else _model_error(call, outcome)
            if error is None:
                if isinstance(outcome, Reply) and outcome.status < 300:
                    self._answering.add(call.server)
                    service.good_body = call.body
                    service.may_be_trained = wire.ROW in dict(outcome.headers)
                    service.worked_at_s = max(service.worked_at_s, sent_s)
                    service.recoveries += suspicion.meaning is not None
                return outcome
            suspicion.record(error, call.clock_s())
            pause_s = next(pauses_s)
            if requested_s := retry_after_s(dict(error.reply.headers)):
                pause_s = requested_s + random.uniform(0.0, min(pause_s, 1.0))
            if self._passes_on(call, error, call.clock_s() - suspicion.since_s, pause_s):
                return outcome
            deadline_s = min(deadline_s, call.clock_s() + MAX_WAIT_S)
            with call.waiting(), self._counting(error):
                if verdict := await self._verdict(call, service, error, suspicion):
                    added = (VERDICT, verdict), (WORDS, quote(error.words(call)))
                    return evolve(error.reply, headers=(*error.reply.headers, *added))
                if call.clock_s() + pause_s > deadline_s:
                    raise NeedsRepair(
                        f"A call would have to wait for more than {MAX_WAIT_S / 60:.0f} minutes. "
                        f"{error.describe(call)}"
                    )
                advice = _IF_OPTIONAL if call.kind == "judge" else ""
                self._warn(call, error, f"Calls wait, and are sent again.{advice}")
                await asyncio.sleep(pause_s)
                await call.until_open()

    @contextmanager
    def _counting(self, error: _Error) -> Iterator[None]:
        name = wire.RATE_LIMITED_CALLS if error.status == 429 else wire.RETRIED_CALLS
        self.waiting[name] += 1
        try:
            yield
        finally:
            self.waiting[name] -= 1

    async def _verdict(
        self, call: RepeatableCall, service: _Service, error: _Error, suspicion: _Suspicion
    ) -> str | None:
        """Return why the agent gets a model's error, or None to try again. Raises NeedsRepair."""
        if call.kind == "tool":
            return None
        if error.meaning == blame.REQUEST:
            return REFUSED
        has_worked = service.good_body is not None
        waited_s = call.clock_s() - suspicion.since_s
        may_lack_route = not has_worked and _may_lack_route(call, error)
        if may_lack_route and not await _answers_others(call, service, tries=1):
            return NO_ROUTE
        if error.meaning == blame.TRY_LATER:
            if error.status != 502:  # That one comes from a proxy.
                self._answering.add(call.server)
            may_return = self._waits_for_start or call.server in self._answering
            if not may_return and waited_s >= BRIEF_WAIT_S:
                raise NeedsRepair(error.describe(call))
            # If waiting has helped another call, it may yet help this one.
            if waited_s < SUSPECT_AFTER_S or suspicion.recoveries != service.recoveries:
                suspicion.recoveries = service.recoveries
                suspicion.strikes = 0
                return None
        # An account that is nearly empty may still pay for a short probe, so that proves nothing.
        if error.meaning == blame.SETUP and error.status in blame.STATUSES and not has_worked:
            raise NeedsRepair(error.describe(call))
        return await self._verdict_by_evidence(call, service, error, suspicion)

    async def _verdict_by_evidence(
        self, call: RepeatableCall, service: _Service, error: _Error, suspicion: _Suspicion
    ) -> str | None:
        waited_s = call.clock_s() - suspicion.since_s
        is_unknown = error.meaning == blame.UNKNOWN
        # What the model generates can cause an unknown error, and that goes for a probe too.
        is_working = await _answers_others(call, service, tries=STRIKES if is_unknown else 1)
        if is_working is None:  # There is no way to find out.
            is_working = is_unknown
        if not is_working:
            suspicion.strikes = 0
            limit_s = BRIEF_WAIT_S if error.status < 500 else UNKNOWN_WAIT_S
            # A model is missing for a moment while its adapter is loaded again.
            may_be_loading = error.status == 404 and service.good_body is not None
            if error.meaning == blame.SETUP and not may_be_loading:
                limit_s = 0.0
            if error.meaning != blame.TRY_LATER and waited_s >= limit_s:
                raise NeedsRepair(error.describe(call))
            return None

        suspicion.strikes += 1
        is_sample = call.kind == "policy" and service.may_be_trained
        is_refusal = is_unknown and error.status < 500
        needed = STRIKES
        if is_unknown and is_sample:  # A second sample would hide a bad one.
            needed = 2 if service.failed_at_s > suspicion.sent_s - BRIEF_WAIT_S else 1
        elif is_refusal:  # An outage may have ended just before the probe.
            needed = 2
        if suspicion.strikes < needed:
            return None
        self._warn(call, error, "A request fails although others succeed, so its agent is told.")
        if not is_refusal:
            return UNEXPLAINED
        return UNPROVEN if service.good_body is None else REFUSED

    def _passes_on(
        self, call: RepeatableCall, error: _Error, waited_s: float, pause_s: float
    ) -> bool:
        """Return whether the agent gets an error without a verdict, as that of a tool (W84)."""
        if call.kind != "tool":
            return call.kind == "query" and error.meaning != blame.TRY_LATER
        key = call.server, error.status
        if waited_s >= UNKNOWN_WAIT_S and key not in self._usual_statuses:
            self._usual_statuses.add(key)
            self._warn(call, error, "Waiting did not help, so agents now get this status at once.")
        return key in self._usual_statuses or pause_s > UNKNOWN_WAIT_S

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

    def _warn(self, call: RepeatableCall, error: _Error, consequence: str) -> None:
        """Log an error, at most once a minute for each server and status."""
        key = call.server, error.status, consequence
        if now_s() - self._warned_at_s.get(key, -math.inf) >= 60:
            self._warned_at_s[key] = now_s()
            log.warning("%s %s", consequence, error.describe(call))


async def _answers_others(call: RepeatableCall, service: _Service, *, tries: int) -> bool | None:
    """Return whether a request that is sent from now on succeeds, or None if there is none."""
    since_s = now_s()
    await call.until_open()
    async with service.probing:  # Calls that fail together share a probe.
        if max(service.worked_at_s, service.failed_at_s) > since_s:
            return service.worked_at_s > since_s
        body = service.good_body
        if not body or _HAS_EFFECTS.search(body):
            body = _plain_request(call.body)
        if body is None:
            return None
        for _ in range(tries):
            sent_s = now_s()
            with suppress(TimeoutError):
                reply = await asyncio.wait_for(call.probe(body), PROBE_TIMEOUT_S)
                if isinstance(reply, Reply) and blame.error_in(reply.status, reply.body) is None:
                    service.worked_at_s = max(service.worked_at_s, sent_s)
                    return True
            if service.worked_at_s > since_s:
                return True
        service.failed_at_s = sent_s
        return False


def _plain_request(body: bytes) -> bytes | None:
    """Return a short request for the same model in the same format, if that format is known."""
    request = mapping(json_of(body))
    prompt = next((name for name in _PROBE_PROMPTS if name in request), None)
    if prompt is None:
        return None
    fields = {name: request[name] for name in ("model", "anthropic_version") if name in request}
    fields |= {name: limit for name, limit in _PROBE_LIMITS.items() if name in request}
    return json.dumps(fields | {prompt: _PROBE_PROMPTS[prompt]}).encode()


def _may_lack_route(call: RepeatableCall, error: _Error) -> bool:
    """Return whether an error may only mean that the server does not offer this API."""
    if blame.blame_for(httpx.codes.NOT_FOUND, error.text) != blame.UNKNOWN:
        return False  # Its words name another cause.
    if call.path.endswith("/chat/completions"):  # This is missing only for base models.
        return error.status in (404, 405, 501) or "chat template" in error.text
    return blame.may_lack_route(error.status) or error.status == 400


def _model_error(call: RepeatableCall, outcome: Outcome) -> _Error | None:
    """Return the error of a model server, or None if the outcome goes to the agent as it is."""
    if isinstance(outcome, Failure):
        if _CONNECTION_ERROR.search(outcome.kind):
            status = 502
        elif call.kind == "judge" and "Timeout" in outcome.kind:
            status = 504
        else:
            return None
        words = f"{outcome.kind}: {outcome.message}"
        reply = Reply(status, (), words.encode(errors="replace"))
        return _Error(reply, status, words, blame.blame_for(status, words), is_unreachable=True)
    headers = dict(outcome.headers)
    if wire.ROW in headers or ends.HEADER in headers or UNPARSABLE in outcome.headers:
        return None
    if (text := blame.error_in(outcome.status, outcome.body)) is None:
        return None
    own = mapping(mapping(json_of(outcome.body)).get("error"))
    code = own.get("code") if "detail" in own else None
    if code in _OWN_REFUSALS:
        return None
    status = blame.real_status(outcome.status, text)
    # Searching a long prompt is slow, and a busy server, which refuses many calls, quotes none.
    words = text if status in blame.STATUSES else call.without_quotes(text)
    meaning = blame.UNKNOWN if code == wire.GENERATION_FAILED else blame.blame_for(status, words)
    if code == wire.UNREACHABLE:
        return _Error(outcome, status, str(own["detail"]), meaning, is_unreachable=True)
    return _Error(outcome, status, text, meaning)


def _tool_error(outcome: Outcome) -> _Error | None:
    """Return the error of a tool that has turned a call away without working on it, or None."""
    if isinstance(outcome, Failure) or not blame.is_tool_unavailable(outcome.status):
        return None
    headers = dict(outcome.headers)
    if ends.HEADER in headers or not (outcome.status in (429, 503) or "retry-after" in headers):
        return None
    return _Error(outcome, outcome.status, outcome.body.decode(errors="replace"), blame.TRY_LATER)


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
