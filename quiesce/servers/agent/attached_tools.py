"""Lets a restored run continue in its sessions on running servers, and closes those that it leaves.

Such a server outlives a crash, and may have had calls that the journal lacks. So each call is noted
on disk before it is sent, as a step with a connection is. That note alone decides whether a run may
continue, and the job's proxy of the tool takes the session's name and position from each call.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import inspect
from collections.abc import Mapping
from contextvars import Context

import httpx

from quiesce.participants.gym.protocol import recovery, wire
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.http.asgi import encoded
from quiesce.servers.runs.calls import Outcome
from quiesce.servers.runs.options import SessionHook
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.deltas import Patcher, without_excerpts
from quiesce.storage.journal.journal import Entry, Record
from quiesce.storage.journal.saved_calls import calls_with_last_ids
from quiesce.storage.journal.seeds import new_seed
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger
from quiesce.util.reply import Reply

log = logger("quiesce.gym.agent")

KEY_HEADER = "idempotency-key"
HOOK_TIMEOUT_S = 60.0
_GONE = httpx.codes.NOT_FOUND, httpx.codes.GONE
_CLOSING: set[asyncio.Task[None]] = set()  # They outlive a run that is replaced.


class AttachedSessions:
    """The sessions of one run in the tools that have `mode="attach"`.

    Its methods raise `Refused` once they have replaced the run with one that begins new sessions.
    """

    def __init__(self, run: LoopRun, router: ServiceRouter) -> None:
        self._run = run
        self._router = router
        self._tools = router.attached
        self._unconfirmed = run.scheduler.unconfirmed_sessions
        self._unconfirmed |= self._tools.keys() & run.journal.revisions.keys()
        self._repeats: set[int] = set()  # the calls that an earlier run may have sent too
        self._names: dict[str, str] = {}  # of the sessions that this run has sent calls to
        self._closing: asyncio.Task[None] | None = None

    def take_over(self) -> None:
        """Become the run's sessions, and begin to close those that its new ids leave behind."""
        run = self._run
        earlier_headers = run.last_headers
        run.last_headers = {}
        run.attached = self
        if (saved := run.plan.journal) is None:
            return
        run.open_step_marks()
        if run.scheduler.owns_saved_sessions and not run.repeats_ids:
            closing = self._close(saved, earlier_headers)
            self._closing = asyncio.create_task(closing, context=Context())
            _CLOSING.add(self._closing)
            self._closing.add_done_callback(_CLOSING.discard)

    async def before_call(self, entry: Entry, request: httpx.Request) -> None:
        """Check that the session is where the journal has left it, and note that a call begins."""
        run = self._run
        server = entry.server
        if run.journal.forks:  # Even before its first call, it may have drawn its parent's ids.
            raise run.diverge(f"it could share its parent's session in {server}")
        if self._closing is not None:  # The new session may have the old one's name.
            await asyncio.wait([self._closing])
        marks = run.open_step_marks()
        identity = _identity_with_key(entry, request)
        is_repeat = marks is not None and marks.take_key(entry.number, identity[:16])
        if is_repeat:
            self._repeats.add(entry.number)
        if marks is not None and marks.forbids_new_step and not is_repeat:
            raise run.diverge(f"{server} may have had a call that the journal lacks")
        if server not in self._names:
            self._names[server] = self._name_of_first_call(server)
        request.headers[recovery.SESSION] = self._names[server]
        if server in self._unconfirmed:
            if not run.follows_lost_run:
                raise run.diverge(f"its session in {server} belongs to an earlier run")
            if (attach := self._tools[server].attach) is not None:
                await self._attach(attach, server, request)
        elif is_repeat and server not in run.journal.revisions:
            self._unconfirmed.add(server)  # What the lost run has opened may have expired since.
        if marks is not None and identity:
            await asyncio.to_thread(marks.add_key, entry.number, identity, identity[:16])
        elif marks is not None:
            await asyncio.to_thread(marks.add, entry.number)

    def after_call(self, entry: Entry, outcome: Outcome) -> None:
        """Without an `attach` function, only a new call that succeeds shows the session exists."""
        if entry.server in self._unconfirmed and not outcome.good:
            raise self._run.diverge(f"its session in {entry.server} may have expired")
        if entry.number not in self._repeats:  # A cached response can outlast its session.
            self._unconfirmed.discard(entry.server)

    def _name_of_first_call(self, server: str) -> str:
        """Return the name of the session that this run is about to send its first call to."""
        run = self._run
        record = run.journal.record()
        if run.plan.cause == "rescored":  # Each rescoring has the same journal.
            return f"{run.rollout_id}.{new_seed()[-16:]}"
        if any(call.unused for call in calls_with_last_ids(record, [server])):
            raise run.diverge(f"it has not repeated its calls to {server}")
        return _session_name(run.rollout_id, record, server)

    async def _attach(self, attach: SessionHook, server: str, request: httpx.Request) -> None:
        headers = request.headers.copy()
        headers[wire.ROLLOUT] = headers.pop(recovery.SESSION)
        copy = httpx.Request(request.method, request.url, headers=headers, content=request.content)
        try:
            await _call_hook(attach, copy)
        except Exception as error:  # noqa: BLE001  # the function is user code
            reason = f"its session in {server} is lost ({type(error).__name__})"
            raise self._run.diverge(reason) from None
        self._unconfirmed.discard(server)

    # -- the end of a session --------------------------------------------------------------------

    async def confirm_if_used(self) -> None:
        """Check the sessions that this run has not called, if a step or tool may have read them."""
        run = self._run
        if not (run.follows_lost_run and run.scheduler.may_have_used_lost_session()):
            return
        record = run.journal.record()
        for server in sorted(self._unconfirmed & self._tools.keys()):
            if (attach := self._tools[server].attach) is not None:
                with contextlib.suppress(Exception):  # The function is user code.
                    await _call_hook(attach, self._last_request(record, server, run.last_headers))
                    self._unconfirmed.discard(server)

    async def close(self) -> None:
        """Close the sessions of a run that has ended, and that no other run continues."""
        run = self._run
        run.attached = None
        if run.scheduler.step_marks is not None:  # No restore may close them a second time.
            run.scheduler.step_marks.close()
        if self._closing is not None:
            await asyncio.wait([self._closing])
        await self._close(run.journal.record(), run.last_headers)

    async def _close(self, record: Record, headers: Mapping[str, httpx.Headers]) -> None:
        for server, hooks in self._tools.items():
            is_own = self._run.scheduler.owns_saved_sessions or server in self._names
            if hooks.close is None or not is_own or not calls_with_last_ids(record, [server]):
                continue
            try:
                await _call_hook(hooks.close, self._last_request(record, server, headers))
            except Exception as error:  # noqa: BLE001  # the function is user code
                response = getattr(error, "response", None)
                report = log.debug if getattr(response, "status_code", 0) in _GONE else log.warning
                report("Could not close a session of %s (%s).", server, type(error).__name__)

    def _last_request(
        self, record: Record, server: str, headers: Mapping[str, httpx.Headers]
    ) -> httpx.Request:
        """Rebuild a request that names the session. The first one may only have asked for an id."""
        rollout_id = self._run.rollout_id
        calls = calls_with_last_ids(record, [server])
        answered = [call for call in calls[1:] if call.outcome is not None]
        last = answered[-1] if answered else calls[:2][-1]
        bodies = Patcher()
        body = ""
        for entry in record.entries[: last.number]:
            patch = without_excerpts(entry.request)
            body = bodies.text(entry.number, patch) if patch else ""
        url = self._router.url_for(server, rollout_id, last.route.encode())
        framing = "content-length", "transfer-encoding", "host"
        own = [pair for pair in headers.get(server, {}).items() if pair[0] not in framing]
        request = httpx.Request(last.method, url, headers=own, content=body)
        name = self._names.get(server) or _session_name(rollout_id, record, server)
        request.headers[wire.ROLLOUT] = name
        cookies = httpx.Cookies()
        for reply in (call.outcome for call in calls if isinstance(call.outcome, Reply)):
            response = httpx.Response(
                reply.status, headers=encoded(reply.headers), content=reply.body, request=request
            )
            cookies.extract_cookies(response)
            request.extensions.setdefault("first_response", response)
        cookies.set_cookie_header(request)
        return request


def _identity_with_key(entry: Entry, request: httpx.Request) -> str:
    """Return a digest of a call that is safe to repeat, or "" for any other."""
    if not (key := request.headers.get(KEY_HEADER)):
        return ""
    call = entry.server, entry.method, entry.route, entry.digest, key
    return hashlib.sha256(repr(call).encode()).hexdigest()[:32]


def _session_name(rollout_id: str, record: Record, server: str) -> str:
    """Return the session's rollout header. In the journals of 0.4.0, its replies have that."""
    for call in reversed(calls_with_last_ids(record, [server])):
        if isinstance(call.outcome, Reply) and (
            name := dict(call.outcome.headers).get(recovery.SESSION)
        ):
            return name
    seeds = f"{record.beginning.seed} {record.ids.seed}"
    return f"{rollout_id}.{hashlib.sha256(seeds.encode()).hexdigest()[:16]}"


async def _call_hook(hook: SessionHook, request: httpx.Request) -> None:
    async with asyncio.timeout(HOOK_TIMEOUT_S):
        if inspect.isawaitable(result := await to_daemon(hook, request)):
            await result
