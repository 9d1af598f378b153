"""Reads the error in the outcome of one call, and names the verdicts on it (W83)."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Literal, NamedTuple
from urllib.parse import quote

import httpx
from attrs import evolve, field, frozen

from quiesce.participants.gym.protocol import blame, ends, wire
from quiesce.storage.journal.journal import Entry, Failure
from quiesce.util.json_values import json_of, mapping
from quiesce.util.reply import UNPARSABLE, Reply

Outcome = Reply | Failure
Kind = Literal["policy", "judge", "query", "tool"]

SHOWN_CHARS = 300
Position = tuple[int, str, int | str | None]  # a lineage, a server, and a revision or a digest
CANCELLED = Failure("Cancelled", "The agent has stopped waiting.")  # No agent receives it.

# This header says whose fault an error is. It is journaled with the reply (W83).
VERDICT = "x-quiesce-verdict"
REFUSED = "refused"  # The request is at fault, and the agent may handle that.
UNPROVEN = "unproven"  # The same, but so far no agent's request has succeeded.
UNSAMPLED = "unsampled"  # Like unproven, and there is evidence that nothing was sampled for it.
SERVER_ERROR = "server_error"  # A server that works has failed on this request.
UNEXPLAINED = "unexplained"  # Only this request is told to try later, again and again.
NO_ROUTE = "no_route"  # Nothing has worked on this route, so the agent may be trying it out.
OUTAGE = "outage"  # The server is busy or down.
SETUP = "setup"  # It needs a repair.
FIRST_REFUSALS = (UNPROVEN, UNSAMPLED)
NOT_THE_SAMPLES = (NO_ROUTE, OUTAGE, SETUP)
WORDS = "x-quiesce-error-words"  # beside a verdict: the error without prompts and keys (W29)

_MODEL_NAME = re.compile(rb'"model":\s*"([^"]{0,200})"')
# The exceptions of HTTP clients for a request that was not sent, and for a lost connection.
_UNSENT = re.compile(r"Connect(Error|Timeout|or|ionRefused|ionTimeout)|PoolTimeout|ProxyError")
_LOST = re.compile(
    r"Connect|(Read|Write|RemoteProtocol|ClientOS|ClientPayload)Error|Disconnected"
    r"|SSLEOFError|BrokenPipeError|IncompleteRead"
)
# A success without a generation, such as a gateway's page.
_FAILED_GENERATION = re.compile(rb'^\s*(<|$)|"finish_reason": ?"error"|"choices": ?null')
_AFTER_SAMPLING = (400, 422, 424, 500, 502)  # how servers report a generation that has failed
_OWN_REFUSALS = (wire.TOKENS_MISSING, wire.IO_ERROR, wire.PARKED, wire.CONFLICT, wire.STALE_ATTEMPT)


@frozen
class OutgoingCall:
    """A request to a model or a tool.

    Attributes:
        name: What messages call its server.
        kind: A "policy" call may be a turn, and a "judge" call is never trained on. A "query" goes
            to the model server but generates nothing.
        position: Identifies it among its rollout's calls, even in a later run.
        number: Its number in the journal, or 0.
        session_used_s: When its session last answered this run with a success, if it is unsaved.
        can_go_back: Whether its run can return to it after the agent has seen its error.
        risks_turns: Returns whether its run might have to run again for that.
        send: Sends it once.
        probe: Returns the status of a request outside the rollout. A model gets the given body,
            at the same URL with the same key, and the given time or else that of its client.
        take_lease: Returns whether no other worker has a call on trial, until `return_lease`.
        waiting: Encloses the time between two tries.
        until_open: Waits for the end of any pause.
        clock_s: Returns a time that leaves out pauses.
        mask: Removes keys from a message.
        was_sampled: Returns whether a turn of the rollout contains this text.
        store_suspects: Copies the evidence against the rollout's calls to its journal.
    """

    rollout_id: str
    server: str
    name: str
    kind: Kind
    path: str
    body: bytes = field(repr=False)
    position: Position
    number: int
    session_used_s: float
    is_repeatable: bool
    can_go_back: bool
    risks_turns: Callable[[], bool]
    send: Callable[[], Awaitable[Outcome]]
    probe: Callable[[bytes, float | None], Awaitable[int]]
    take_lease: Callable[[], Awaitable[bool]]
    return_lease: Callable[[], None]
    waiting: Callable[[], AbstractContextManager[None]]
    until_open: Callable[[], Awaitable[None]]
    clock_s: Callable[[], float]
    mask: Callable[[str], str]
    was_sampled: Callable[[bytes], bool]
    store_suspects: Callable[[], None]

    @property
    def model(self) -> bytes:
        found = _MODEL_NAME.search(self.body)
        return found[1] if found else b""

    def without_quotes(self, error: str) -> str:
        """Remove from an error what it quotes of this request, except for the model's name."""
        return blame.without_quotes(error, _MODEL_NAME.sub(b"", self.body).decode(errors="replace"))


class FailedCall(NamedTuple):
    """A call that a rollout has gone back to.

    Attributes:
        entry: Its `attempt_index` is that of the run that was withheld.
        turns: How many turns precede it.
        messages: Its `messages_key`, if it goes to a model.
    """

    entry: Entry
    turns: int
    messages: int | None


@frozen
class CallError:
    """A failed try. Without a reply, `status` is the 502 or 504 that a proxy would send.

    Attributes:
        needs_repair: Whether the policy server has found that the model server is broken.
    """

    outcome: Outcome
    status: int
    text: str
    meaning: blame.Blame
    is_unreachable: bool = False
    needs_repair: bool = False

    @property
    def headers(self) -> dict[str, str]:
        return dict(self.outcome.headers) if isinstance(self.outcome, Reply) else {}

    @property
    def was_never_sent(self) -> bool:
        return bool(_UNSENT.search(self.text))

    @property
    def may_quote_sample(self) -> bool:
        """Whether it blames the server only in words that may be a sample's."""
        blames_server = self.meaning in (blame.TRY_LATER, blame.SETUP)
        if self.is_unreachable or not blames_server or self.status not in _AFTER_SAMPLING:
            return False
        has_time = retry_after_s(self.headers) is not None
        words = blame.own_words(self.text)
        return blame.blame_for(self.status, words, has_retry_after=has_time) != self.meaning

    def words(self, call: OutgoingCall) -> str:
        words = " ".join(call.without_quotes(call.mask(self.text)).split())[:SHOWN_CHARS]
        advice = " Check `sampling` or --sampling." if wire.SAMPLING_REFUSED in self.headers else ""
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
        return with_verdict(self.outcome, verdict, (WORDS, quote(self.words(call))))


def with_verdict(outcome: Outcome, verdict: str, *headers: tuple[str, str]) -> Outcome:
    if isinstance(outcome, Failure):
        return evolve(outcome, verdict=verdict)
    others = (pair for pair in outcome.headers if pair[0] != VERDICT)
    return evolve(outcome, headers=(*others, (VERDICT, verdict), *headers))


def verdict_on(outcome: Outcome | None) -> str:
    """Return whose fault `Retries` has found this error to be, or "" if it has no verdict."""
    if isinstance(outcome, Reply):
        return dict(outcome.headers).get(VERDICT, "")
    return "" if outcome is None else outcome.verdict


def status_of(outcome: Outcome) -> int:
    """Return 200 for a model's success, and otherwise its status or the one that a proxy sends."""
    if isinstance(outcome, Failure):
        return 504 if "Timeout" in outcome.kind and not _UNSENT.search(outcome.kind) else 502
    if outcome.good and _FAILED_GENERATION.search(outcome.body):
        return 502
    error = blame.error_in(outcome.status, outcome.body)
    return 200 if error is None else blame.real_status(outcome.status, error)


def suggests_no_route(call: OutgoingCall, error: CallError) -> bool:
    """Return whether an error may only mean that the server does not offer this API."""
    if blame.blame_for(httpx.codes.NOT_FOUND, error.text) != blame.UNKNOWN:
        return False  # Its words name another cause.
    if call.path.endswith("/chat/completions"):  # This is missing only for base models.
        return error.status in (404, 405, 501) or "chat template" in error.text
    return blame.may_lack_route(error.status) or error.status == 400


def call_error_of(call: OutgoingCall, outcome: Outcome) -> CallError | None:
    """Return a server's error, or None if the outcome goes to the agent as it is."""
    if isinstance(outcome, Reply):
        return _tool_error(outcome) if call.kind == "tool" else _model_error(call, outcome)
    status = status_of(outcome)
    if status == 502 and not (_UNSENT.search(outcome.kind) or _LOST.search(outcome.kind)):
        return None
    words = f"{outcome.kind}: {outcome.message}"
    return CallError(outcome, status, words, blame.blame_for(status, words), status == 502)


def _model_error(call: OutgoingCall, reply: Reply) -> CallError | None:
    headers = dict(reply.headers)
    if wire.ROW in headers or ends.HEADER in headers or UNPARSABLE in reply.headers:
        return None
    if (text := blame.error_in(reply.status, reply.body)) is None:
        return None
    own = mapping(mapping(json_of(reply.body)).get("error"))
    code = own.get("code") if "detail" in own else None
    if code in _OWN_REFUSALS:
        return None
    if code in (wire.REPLY_INCOMPLETE, wire.NEEDS_REPAIR):
        return CallError(reply, reply.status, str(own["detail"]), blame.SETUP, needs_repair=True)
    status = blame.real_status(reply.status, text)
    if code in (wire.UNREACHABLE, wire.GENERATION_ABORTED) or wire.NO_REPLY in headers:
        text = str(own.get("detail", text))
        is_setup = blame.blame_for(status, text) == blame.SETUP
        return CallError(reply, status, text, blame.SETUP if is_setup else blame.UNKNOWN, True)
    # Searching a long prompt is slow, and a busy server, which refuses many calls, quotes none.
    words = text if status in blame.STATUSES else call.without_quotes(text)
    meaning = blame.blame_for(status, words, has_retry_after=retry_after_s(headers) is not None)
    return CallError(reply, status, text, meaning)


def _tool_error(reply: Reply) -> CallError | None:
    """Return a tool's error. Its words do not count, because they may quote the agent."""
    headers = dict(reply.headers)
    if not (asks_to_wait(reply) or reply.status in (500, 502, 504)):
        return None
    if headers.get(ends.HEADER) == ends.SANDBOX:  # What the call needs is gone.
        return None
    meaning: blame.Blame = blame.TRY_LATER if asks_to_wait(reply) else blame.UNKNOWN
    text = reply.body.decode(errors="replace")
    return CallError(reply, reply.status, text, meaning, wire.NO_REPLY in headers)


def was_cut_off(outcome: Outcome) -> bool:
    """Return whether the connection to a tool broke after the request may have reached it."""
    if isinstance(outcome, Failure):
        return not _UNSENT.search(outcome.kind)
    has_no_reply = wire.NO_REPLY in dict(outcome.headers)
    return has_no_reply and not _UNSENT.search(outcome.body.decode(errors="replace"))


def asks_to_wait(reply: Reply) -> bool:
    """Return whether a running server says "try later", or any tool reports an outage."""
    headers = dict(reply.headers)
    has_time = reply.status >= 500 and "retry-after" in headers
    is_busy = (has_time or reply.status in (429, 503)) and wire.FROM_APP not in headers
    return is_busy or ends.HEADER in headers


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
