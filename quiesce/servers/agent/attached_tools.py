"""Lets a restored run continue in its sessions on running servers, if that is safe.

Such a server outlives a crash, and may have had calls that the journal lacks. So each call is noted
on disk before it is sent, as a step with a connection is.
"""

from __future__ import annotations

import asyncio
import hashlib
import inspect
from collections.abc import Mapping

import httpx

from quiesce.participants.gym.protocol import recovery, wire
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.runs.calls import Outcome
from quiesce.servers.runs.options import Attach
from quiesce.storage.journal.journal import Entry
from quiesce.util.reply import Reply

KEY_HEADER = "idempotency-key"
ATTACH_TIMEOUT_S = 60.0


class AttachedSessions:
    """The sessions of one run in the tools that have `mode="attach"`.

    Its methods raise `Refused` once they have replaced the run with one that begins new sessions.

    Args:
        tools: The `attach` function of each such tool, or None if it has none.
    """

    def __init__(self, run: LoopRun, tools: Mapping[str, Attach | None]) -> None:
        self._run = run
        self._tools = tools
        self._unconfirmed = run.scheduler.unconfirmed_sessions
        self._unconfirmed |= tools.keys() & run.journal.revisions.keys()
        self._repeats: set[int] = set()  # the calls that an earlier run may have sent too

    async def before_call(self, entry: Entry, request: httpx.Request) -> None:
        """Check that the session is where the journal has left it, and note that a call begins."""
        run = self._run
        if run.journal.forks:  # Even before its first call, it may have drawn its parent's ids.
            raise run.diverge(f"it could share its parent's session in {entry.server}")
        marks = run.open_step_marks()
        identity = self._identity_with_key(entry, request)
        is_repeat = marks is not None and marks.take_key(entry.number, identity[:16])
        if is_repeat:
            self._repeats.add(entry.number)
        if marks is not None and marks.forbids_new_step and not is_repeat:
            raise run.diverge(f"{entry.server} may have had a call that the journal lacks")
        if entry.server in self._unconfirmed:
            if not run.follows_lost_run:
                raise run.diverge(f"its session in {entry.server} belongs to an earlier run")
            if (attach := self._tools[entry.server]) is not None:
                await self._attach(attach, entry, request)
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

    def _identity_with_key(self, entry: Entry, request: httpx.Request) -> str:
        """Return a digest of a call that is safe to repeat, or "" for any other."""
        key = request.headers.get(KEY_HEADER)
        # Only the response to the first call has the session's name, which a repeat would need.
        if not (key and self._run.journal.revisions.get(entry.server)):
            return ""
        call = entry.server, entry.method, entry.route, entry.digest, key
        return hashlib.sha256(repr(call).encode()).hexdigest()[:32]

    async def _attach(self, attach: Attach, entry: Entry, request: httpx.Request) -> None:
        headers = request.headers.copy()
        headers[wire.ROLLOUT] = self._session_name(entry.server)
        copy = httpx.Request(request.method, request.url, headers=headers, content=request.content)
        try:
            async with asyncio.timeout(ATTACH_TIMEOUT_S):
                if inspect.isawaitable(result := await asyncio.to_thread(attach, copy)):
                    await result
        except Exception as error:  # noqa: BLE001  # the function is user code
            reason = f"its session in {entry.server} is lost ({type(error).__name__})"
            raise self._run.diverge(reason) from None
        self._unconfirmed.discard(entry.server)

    def _session_name(self, server: str) -> str:
        calls = reversed(self._run.journal.record().entries)
        outcomes = (call.outcome for call in calls if call.server == server and not call.unused)
        headers = (dict(outcome.headers) for outcome in outcomes if isinstance(outcome, Reply))
        return next((each[recovery.SESSION] for each in headers if recovery.SESSION in each), "")
