"""Rebuilds a session that a resource server has lost, or that is ahead of its run (L5).

The journal stores no request headers. A recovered run or a branch can still resend its requests,
because replaying its loop has produced each of them again.

A resent change may get an equal response and still leave another hidden state, which only the reads
after it show. So the session names the rebuild that has made its last change. If a run ends before
it has compared those reads, the next one learns from that name that it must.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping

import httpx

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import sse
from quiesce.participants.gym.protocol import branching, recovery, wire
from quiesce.servers.agent.runs import ALIGNING, LoopRun
from quiesce.servers.runs.call_errors import verdict_on
from quiesce.servers.runs.calls import (
    Outcome,
    chain_of,
    code_of,
    detail_of,
    request_id,
)
from quiesce.storage.journal.journal import Entry, Failure, sessions_in_overlap
from quiesce.storage.journal.pieces import CLOSED, is_partial
from quiesce.util.reply import Reply, parse_unsigned

# Sends a call with extra headers, which override its own, and retries until its outcome is known.
Send = Callable[[Entry, httpx.Request, Mapping[str, str]], Awaitable[Outcome]]


class SessionDiverged(Exception):
    """A resent call got a different response from the one that the loop received."""

    def __init__(self, entry: Entry) -> None:
        path = entry.route.partition("?")[0]  # a query may hold a prompt (W29)
        super().__init__(
            f"{entry.method} {entry.server}{path} returned a different response when sent again"
        )
        self.entry = entry


class CannotAlign(Exception):
    """A tool session cannot be brought to the state at which a forked or truncated journal ends."""


class CallsOverlapped(CannotAlign):
    """A session's state comes from overlapping calls, whose interleaving is not recorded (W97)."""

    def __init__(self, server: str) -> None:
        super().__init__(
            f"its calls to {server} have overlapped, and there is no saved state from after them. "
            "Tool(parallel_calls=False) prevents that"
        )


class SessionRebuilder:
    """Rebuilds the tool sessions of a recovered or forked run, by resending its calls.

    `requests` holds the run's requests by call number.
    """

    def __init__(self, run: LoopRun, send: Send) -> None:
        self._journal, self._lineage, self._send = run.journal, run.lineage, send
        self._clock = run.scheduler.clock
        self._has_no_snapshot = run.plan.cause == "rescored"
        name = f"{run.rollout_id}/{run.run}"
        self._names = (f"{name}/{number}" for number in itertools.count(1))
        self._compared_until: dict[str, int] = {}  # by server, the last call that a rebuild resent
        self.requests: dict[int, httpx.Request] = {}

    async def outcome_of(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Send a call, and rebuild the session if it does not match the journal.

        Raises:
            SessionDiverged: An earlier call got a different response when it was resent.
            CallsOverlapped: An earlier call cannot be resent.
        """
        read = self._last_read(entry)
        if read is not None and read.number > self._compared_until.get(entry.server, 0):
            request.headers[recovery.EXPECT_REBUILT_BY] = _rebuilt_by(read.outcome)
        outcome = await self._send(entry, request, {})
        request.headers.pop(recovery.EXPECT_REBUILT_BY, None)
        if code_of(outcome) != wire.REVISION_MISMATCH:
            return outcome
        return await self._rebuild_and_send(entry, request, outcome)

    async def _rebuild_and_send(
        self, entry: Entry, request: httpx.Request, outcome: Outcome
    ) -> Outcome:
        """Rebuild a tool session that is out of sync, and retry the rejected call `entry`.

        `outcome` is the rejection. Each try rewinds the session to an older state than the last try
        did, and resends the calls made after that state. Return the last outcome.
        """
        limit = self._journal.revisions.get(entry.server, 0)
        calls = self._journal.record().entries
        has_branched = any(call.unused and call.server == entry.server for call in calls)
        is_branch = has_branched or self._has_no_snapshot
        branch = (
            {branching.BRANCH: request.headers.get(branching.BRANCH, "yes")} if is_branch else {}
        )
        while code_of(outcome) == wire.REVISION_MISMATCH and limit >= 0:
            outcome = await self._send(entry, request, {recovery.REWIND: str(limit), **branch})
            revision = revision_of(outcome)
            if revision is None or code_of(outcome) != wire.REVISION_MISMATCH:
                break
            if await self._resend_mutations(entry, revision, _rebuilt_by(outcome)):
                outcome = await self._send(entry, request, {})
            limit = min(limit, revision) - 1  # that state belonged to a different history
        return outcome

    async def align(self, server: str, url: httpx.URL) -> None:
        """Bring a tool session to the state at which a forked or truncated journal ends.

        Calls are resent from the server's copy of the session if that copy matches the journal, and
        otherwise from an empty session.

        Raises:
            CannotAlign: The session cannot be rebuilt.
            Refused: This attempt failed, but another run may succeed.
        """
        if server in sessions_in_overlap(self._journal.record()):
            raise CallsOverlapped(server)
        carrier = Entry(ALIGNING, server, "POST", "/", "")
        entries = [entry for entry, _, _ in self._mutations(server)]
        chains = dict(enumerate((chain_of(entry.outcome) for entry in entries), start=1))
        self._clock.stop()
        try:
            for limit in (len(entries), 0):
                headers = {recovery.REWIND: str(limit), branching.BRANCH: "yes"}
                outcome = await self._send(carrier, httpx.Request("POST", url), headers)
                if (revision := revision_of(outcome)) is None:
                    raise CannotAlign(f"{server}: {_rewind_failure(outcome)}")
                if chains.get(revision, "") in ("", chain_of(outcome)):
                    break
            if not await self._resend_mutations(carrier, revision or 0, _rebuilt_by(outcome)):
                raise Refused(
                    wire.SERVER_LOST, f"{server} lost the rollout's session while rebuilding it."
                )
        except SessionDiverged as diverged:
            raise CannotAlign(
                f"{diverged} (call {diverged.entry.number}), and there is no saved state of "
                f"{server} for this turn. Give the server a codec and fork at a turn whose state "
                "was saved, or make its responses depend only on the session's requests."
            ) from None
        finally:
            self._clock.start()

    async def _resend_mutations(self, waiting: Entry, since: int, rebuilt_by: str) -> bool:
        """Resend the calls that changed the session, except for the first `since` of them.

        The reads among them are resent too, because only those may show what a change has done.
        `waiting` is the call that needs the rebuilt session, and `rebuilt_by` is what the session
        reports now. Return False if its state does not come from this journal's calls.
        """
        mutations = list(self._mutations(waiting.server))
        if any(entry.last_overlap for entry, _, _ in mutations[since:]):
            raise CallsOverlapped(waiting.server)
        name = next(self._names)
        self._compared_until.pop(waiting.server, None)
        last = 0
        for entry, revision, chain in self._session_calls(waiting.server):
            is_read = entry.revision == revision == since and _was_shown(entry)
            is_in_doubt = is_read and _rebuilt_by(entry.outcome) != rebuilt_by
            if (entry.revision or 0) > since or not since or is_in_doubt:
                original_headers = {
                    wire.REQUEST: request_id(self._lineage, entry),
                    wire.EXPECT_REVISION: str(revision),
                    recovery.EXPECT_CHAIN: chain,
                    recovery.REBUILT_BY: name,
                    **close_point_of(entry),
                }
                outcome = await self._send(waiting, self.requests[entry.number], original_headers)
                if revision_of(outcome) is None:
                    return False
                recorded = entry.outcome and self._journal.revealed(entry, entry.outcome)
                if not _matches_recorded(outcome, recorded):
                    raise SessionDiverged(entry)
                last = max(last, entry.number)
        self._compared_until[waiting.server] = last
        return True

    def _last_read(self, waiting: Entry) -> Entry | None:
        """Return the last read that has shown the present state of this call's session, if any."""
        revision = self._journal.revisions.get(waiting.server)
        entries = map(self._journal.entry, range(self._journal.issued, 0, -1))
        calls = (entry for entry in entries if entry.server == waiting.server and entry.revision)
        of_state = itertools.takewhile(lambda entry: entry.revision == revision, calls)
        # The earliest of them is the change itself.
        reads = (later for later, _ in itertools.pairwise(of_state) if _was_shown(later))
        return next(reads, None) if revision else None

    def _mutations(self, server: str) -> Iterator[tuple[Entry, int, str]]:
        return (call for call in self._session_calls(server) if call[0].revision != call[1])

    def _session_calls(self, server: str) -> Iterator[tuple[Entry, int, str]]:
        """Yield in order each call that changed the session on `server`, or was shown its state.

        Each item is (journal entry, number of earlier changes, digest of the session's history
        before the call).
        """
        revision, chain = 0, ""
        entries = map(self._journal.entry, range(1, self._journal.issued + 1))
        for entry in sorted(entries, key=lambda entry: entry.revision or 0):
            if entry.server != server or entry.revision is None:
                continue
            if entry.revision > revision:
                yield entry, revision, chain
                revision, chain = revision + 1, chain_of(entry.outcome)
            elif not (entry.abandoned or verdict_on(entry.outcome)):
                yield entry, revision, chain


def close_point_of(entry: Entry) -> dict[str, str]:
    """Return the header that closes a repeated call's stream where the loop has left it, if any."""
    outcome = entry.outcome
    if not isinstance(outcome, Reply):
        return {CLOSED: "0:0"} if entry.abandoned or outcome is not None else {}
    headers = dict(outcome.headers)
    if is_partial(outcome) and wire.REVISION not in headers:  # Its app had yet to return.
        return {CLOSED: f"{sse.count_data(outcome.body)}:0"}
    return {CLOSED: headers[CLOSED]} if CLOSED in headers else {}


def _was_shown(read: Entry) -> bool:
    return isinstance(read.outcome, Reply) and not (read.abandoned or verdict_on(read.outcome))


def _rebuilt_by(outcome: Outcome | None) -> str:
    headers = dict(outcome.headers) if isinstance(outcome, Reply) else {}
    return headers.get(recovery.REBUILT_BY, recovery.NOT_REBUILT)


def revision_of(outcome: Outcome) -> int | None:
    """Return the session revision in a response's header, or None if there is none."""
    headers = dict(outcome.headers) if isinstance(outcome, Reply) else {}
    return parse_unsigned(headers.get(wire.REVISION, ""))


def _rewind_failure(outcome: Outcome) -> str:
    """Explain why a server did not rewind a session, given the outcome of that request."""
    if isinstance(outcome, Failure):
        return f"{outcome.kind}: {outcome.message}"
    ours = code_of(outcome) in (branching.NOT_FORKABLE, wire.RESTART_ONLY)
    return detail_of(outcome) if ours else "it cannot reset a session to an earlier turn"


def _matches_recorded(resent: Outcome, recorded: Outcome | None) -> bool:
    """Return whether a resent call's outcome agrees with the one that the loop received."""
    if not (isinstance(resent, Reply) and isinstance(recorded, Reply)):
        return True  # the loop received a timeout, so there is no response to compare
    if is_partial(recorded):
        has_events = not resent.good or resent.body.startswith(recorded.body)
        return has_events and chain_of(recorded) in ("", chain_of(resent))
    return (resent.status, resent.body) == (recorded.status, recorded.body) and (
        chain_of(recorded) in ("", chain_of(resent))
    )
