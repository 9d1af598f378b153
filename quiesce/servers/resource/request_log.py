"""Logs the requests of a session, so that sending them to a new process rebuilds the session.

This works for an app whose state depends only on its requests, such as a simulator, a game or a
protocol handshake. While it handles a logged request, the app sees the session's own clock and
random numbers, as an agent loop does. So the ids, seeds and times that it draws are the same in a
replay. Each response is compared with the original.
"""

from __future__ import annotations

import functools
import hashlib
import time
from collections.abc import Callable, Mapping, MutableMapping
from random import Random
from time import monotonic_ns  # the real one: patches leave this package alone
from typing import Any
from urllib.parse import quote

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import sse
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.saved.resources import (
    LoggedRequest,
    LoggedRequests,
    SavedLog,
)
from quiesce.replay.clock_and_random import ClockAndRandom
from quiesce.replay.context import SESSION
from quiesce.replay.patches import clocks
from quiesce.replay.thread_clock import ReadingCount, ThreadClock
from quiesce.servers.http.asgi import App, call_buffered
from quiesce.servers.resource.effects import EffectWatch
from quiesce.storage.journal.credentials import (
    is_credential,
    with_credentials,
    without_credentials,
)
from quiesce.storage.journal.journal import Beginning, Reads
from quiesce.storage.journal.pieces import CLOSED
from quiesce.storage.journal.seeds import with_new_ids, without_ids
from quiesce.util.logs import logger
from quiesce.util.reply import Reply

# These headers are not logged, and a replay takes them from the live call that triggers it. The
# same goes for the values of other credentials, whose names are logged. Cookies, queries and bodies
# are in the snapshot, because a session needs them unchanged.
_LIVE_HEADERS = frozenset(
    {"authorization", "proxy-authorization", wire.ROLLOUT, recovery.EXPECT_CHAIN}
)
_REFUSED = 401, 403, 429, 503  # An app that responds with one of these has not applied the request.
# Marks a response that becomes `NotAdmitted`. Its value is the code, and the body is the detail.
NOT_ADMITTED = "x-quiesce-not-admitted"


class NotAdmitted(Refused):
    """The app has no room for the session. The request is neither logged nor replayed."""


class RequestLogDiverged(Exception):
    """The app responded differently in a replay, so the session cannot be rebuilt.

    Attributes:
        body: The body of the new response, which may quote a prompt.
    """

    def __init__(self, why: str, body: bytes) -> None:
        super().__init__(why)
        self.body = body


class RequestLog:
    """The logged requests of one session.

    Args:
        saved: The log of an earlier process, whose session the app does not have yet.
        seed: Another log's seed, so that this one draws the same random numbers.

    Attributes:
        is_repeat: Whether an earlier session may have got the same requests and drawn the same ids.
        watch: What stops such a session before it repeats an effect, if anything does.
    """

    def __init__(self, saved: SavedLog | None = None, *, seed: str = "") -> None:
        self._saved = saved if saved is not None and saved.asked else None
        self.is_repeat = self._saved is not None or bool(seed)
        self.watch: EffectWatch | None = None
        begun = None if self._saved is None else self._saved.beginning
        self._beginning = begun or Beginning.now(_now_us(), _wall_us())
        if seed:
            self._beginning = evolve(self._beginning, seed=seed)
        self._requests: list[LoggedRequest] = []
        self._divergence: RequestLogDiverged | None = None
        self._sources: ClockAndRandom | None = None
        # The offset of the session's clock from this process's. If it is None, the next request
        # sets it so that the clock continues from where it stopped.
        self._ahead_us: int | None = 0
        self._open_requests = 0

    @property
    def name(self) -> str:
        """A short id of the session, which changes when its rollout starts over."""
        return self._beginning.seed.rpartition("/")[2][:8]

    @property
    def seed(self) -> str:
        """The seed of the random numbers that the app draws for this session."""
        return self._beginning.seed

    @property
    def needs_replay(self) -> bool:
        """Whether saved requests have yet to be replayed to the app."""
        return self._saved is not None

    @property
    def has_reached_app(self) -> bool:
        """Whether the app may have applied any of the requests, live or in a replay."""
        return self._sources is not None

    @property
    def active_watch(self) -> EffectWatch | None:
        """The watch, while a request runs. A task that outlives those may serve other sessions."""
        return self.watch if self._open_requests else None

    @property
    def effect(self) -> str:
        """What the app was kept from repeating, or "". Such a session takes no more requests."""
        return self.watch.effect if self.watch else ""

    def successor(self) -> RequestLog:
        """Return an empty log for a new session, with the same random numbers but other ids."""
        log = RequestLog(seed=with_new_ids(self.seed))
        log.is_repeat = False
        return log

    @property
    def is_unused_successor(self) -> bool:
        return self.seed != without_ids(self.seed) and not (self.is_repeat or self.has_reached_app)

    def watch_effects(self, *, has_new_name: bool) -> None:
        """Stop the app at its first effect outside its process, if the session is a repeat."""
        if self.is_repeat and self.watch is None:
            ids = lambda: self._sources.ids if self._sources else None  # noqa: E731
            self.watch = EffectWatch(ids, has_new_name=has_new_name)

    def record(self) -> LoggedRequests:
        """Return an immutable copy of the log, including requests not yet replayed."""
        if self._saved is not None:
            return LoggedRequests.of(self._saved)
        reads = {} if self._sources is None else {"": self._sources.clock.record()}
        return LoggedRequests(self._beginning, tuple(self._requests), reads=reads)

    def current_sources(self) -> ClockAndRandom | None:
        """Return the sources for the patched clock and random functions, while a request runs."""
        return self._sources if self._open_requests else None

    async def call_and_log(
        self,
        app: App,
        scope: MutableMapping[str, Any],
        body: bytes,
        *,
        counts_downtime: bool = False,
    ) -> tuple[Reply, bool]:
        """Call the app and log the request. Return the reply and whether it succeeded.

        With `counts_downtime`, a replayed session's clock catches up with the real time.
        """
        if self._sources is None:
            self._sources = self._new_sources(Reads())
        clock = self._sources.clock
        stood_at_us = clock.last_ns // 1000 + 1
        epoch_us = clock.epoch_ns // 1000
        now_us = _now_us()
        if self._ahead_us is None:
            downtime_us = _wall_us() - epoch_us - stood_at_us if counts_downtime else 0
            self._ahead_us = stood_at_us + downtime_us - now_us
        at_us = max(now_us + self._ahead_us, stood_at_us)
        request = _log_entry(scope, body, at_us, at_us + epoch_us)
        reply, succeeded = await self._handle(app, scope, request)
        closed = tuple(pair for pair in reply.headers if pair[0] == CLOSED)
        headers = request.headers + closed
        self._requests.append(evolve(request, headers=headers, answer=_digest(reply)))
        clock.count.note_call()
        if clock.count.is_over_limit:
            _warn_of_readings()
        return reply, succeeded

    async def replay(self, app: App, scope: Mapping[str, Any]) -> None:
        """Replay the saved requests to the app, if any are pending. Raises RequestLogDiverged.

        `scope` is that of the live call, which supplies the credentials. After a failure, another
        try repeats no request except one that the app refused.
        """
        if self._saved is None:
            return
        saved = self._saved
        if self._divergence is not None:
            raise self._divergence
        if self._sources is None:
            self._sources = self._new_sources(saved.reads)
        done = len(self._requests)
        for number, request in enumerate(saved.asked[done:], start=done + 1):
            reply, _ = await self._handle(app, _scope(scope, request), request)
            if not _is_as_before(reply, scope, request):
                divergence = RequestLogDiverged(
                    f"{request.method} {request.path}, request {number} of {len(saved.asked)}, "
                    f"returned a different response (HTTP {reply.status}) when it was sent again. "
                    f"{_divergence_advice(scope, request)}",
                    reply.body,
                )
                if reply.status not in _REFUSED:
                    self._divergence = divergence
                elif number == 1:
                    self._sources = None  # The next try must get the same random numbers.
                raise divergence
            self._requests.append(request)
        self._sources.clock.end_replay(self._sources.clock.span_us)
        self._ahead_us, self._saved = None, None

    def _new_sources(self, reads: Reads) -> ClockAndRandom:
        """Create the session's clock and random source, which first repeat `reads`."""
        beginning = evolve(self._beginning, seed=without_ids(self.seed))
        clocks.install(beginning.seed)
        # A check that gives each request a session of its own also stops the time.
        source = monotonic_ns if SESSION.get() is None else lambda: 0
        clock = ThreadClock(beginning, source, reads, ReadingCount())
        sources = ClockAndRandom(beginning, "session", clock)
        if beginning.seed != self.seed:
            sources.new_ids = sources.new_names = Random(self.seed)
        return sources

    async def _handle(self, app: App, scope: Any, request: LoggedRequest) -> tuple[Reply, bool]:
        """Call the app on the session's clock. Return the reply and whether it succeeded."""
        assert self._sources is not None
        self._check_effects()
        if not self._open_requests:  # Another request may be measuring a duration.
            self._sources.clock.begin_span(request.at_us, request.wall_us)
        token = SESSION.set(self)
        self._open_requests += 1
        try:
            body = request.body.encode(errors="surrogateescape")
            reply, succeeded = await call_buffered(app, scope, body)
        finally:
            self._open_requests -= 1
            SESSION.reset(token)
        self._check_effects()
        if not succeeded and (code := dict(reply.headers).get(NOT_ADMITTED)):
            raise NotAdmitted(code, reply.body.decode(errors="replace"))
        return reply, succeeded

    def _check_effects(self) -> None:
        if self.effect:
            raise Refused(recovery.SESSION_REPLACED, self.effect)


@functools.cache
def _warn_of_readings() -> None:
    logger("quiesce.gym.resource").warning(
        "A tool reads the clock too often for that to be recorded. If its responses depend on the "
        "time, its rollouts lose turns after a crash. Give it a codec."
    )


def mark_clock_and_random() -> Callable[[], None]:
    """Return a function that sets the current session's clock and randomness back to this point.

    The readings that were recorded since then are repeated.
    """
    log: RequestLog | None = SESSION.get()
    if not isinstance(log, RequestLog) or log._sources is None:
        return lambda: None
    marked = log._sources.copy()

    def go_back() -> None:
        left = log._sources or marked
        log._sources = marked.copy()
        if len(left.clock.record().readings) > len(marked.clock.record().readings):
            log._sources.clock.repeat(left.clock.record())

    return go_back


def is_replaying() -> bool:
    """Return whether the current request is being replayed to rebuild a session."""
    log: RequestLog | None = SESSION.get()
    return isinstance(log, RequestLog) and log.needs_replay


# Arrival times go through `time`, so that a test can give each attempt its own clock.


def _now_us() -> int:
    return time.monotonic_ns() // 1000


def _wall_us() -> int:
    return time.time_ns() // 1000


def _log_entry(scope: Mapping[str, Any], body: bytes, at_us: int, wall_us: int) -> LoggedRequest:
    """Build the log entry for a request, without its credentials."""
    headers = [(k.decode("latin-1"), v.decode("latin-1")) for k, v in scope["headers"]]
    return LoggedRequest(
        scope["method"],
        scope["path"],
        without_credentials(scope["query_string"].decode("latin-1")),
        tuple(
            (name, "" if is_credential(name) else value)
            for name, value in headers
            if name not in _LIVE_HEADERS
        ),
        body.decode(errors="surrogateescape"),
        at_us,
        wall_us,
    )


def _scope(present: Mapping[str, Any], request: LoggedRequest) -> dict[str, Any]:
    """Build the ASGI scope with which to replay a logged request.

    The log has no credentials, so they come from `present`, the scope of the incoming call.
    """
    live_headers = [
        pair for pair in present["headers"] if pair[0].decode("latin-1") in _LIVE_HEADERS
    ]
    credentials = {
        name: value for name, value in present["headers"] if is_credential(name.decode("latin-1"))
    }
    saved = [(k.encode("latin-1"), v.encode("latin-1")) for k, v in request.headers]
    headers = [(name, value or credentials.get(name, value)) for name, value in saved]
    query = with_credentials(request.query, present["query_string"].decode("latin-1"))
    return {
        **present,
        "method": request.method,
        "path": request.path,
        "raw_path": quote(request.path).encode("ascii"),
        "query_string": query.encode("latin-1"),
        "headers": headers + live_headers,
    }


def _is_as_before(reply: Reply, present: Mapping[str, Any], request: LoggedRequest) -> bool:
    """Return whether a replayed request got the same response as it did originally.

    The app may have moved, so its own address in the body may differ. `present`, the ASGI scope of
    the incoming call, gives the new address.
    """
    if _digest(reply) == request.answer:
        return True
    now, then = dict(present["headers"]).get(b"host", b""), dict(request.headers).get("host", "")
    moved_back = reply.body.replace(now, then.encode("latin-1"))
    return _digest(evolve(reply, body=moved_back)) == request.answer


def _divergence_advice(present: Mapping[str, Any], request: LoggedRequest) -> str:
    """Return the likely cause and remedy for a request whose replay got another response.

    `present` is the ASGI scope of the incoming call that triggered the replay.
    """
    had = {name for name, value in request.headers if is_credential(name) and not value}
    if lost := had - {name.decode("latin-1") for name, _ in present["headers"]}:
        return f"Snapshots omit its credential {', '.join(lost)}. Send that with every call."
    return "The app's responses depend on more than its requests. Give the server a codec."


def _digest(reply: Reply) -> str:
    """Hash a response. In a stream only event data counts, because pings depend on timing."""
    kind = dict(reply.headers).get("content-type", "")
    content = reply.body
    if kind.startswith("text/event-stream"):
        content = b"\n".join(filter(None, map(sse.text_of, sse.split_events(content))))
    return hashlib.sha256(f"{reply.status}\n".encode() + content).hexdigest()
