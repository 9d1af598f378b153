"""Rebuilds a session that a resource server has lost, or that is ahead of its run (L5).

The journal stores no request headers. A recovered run or a branch can still resend its requests,
because replaying its loop has produced each of them again.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping

import httpx

from quiesce._servers.agent.runs import ALIGNING, LoopRun
from quiesce._servers.runs.call_errors import verdict_on
from quiesce._servers.runs.calls import (
    Outcome,
    chain_of,
    code_of,
    detail_of,
    request_id,
)
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import branching, recovery, wire
from quiesce.storage.journal.journal import Entry, Failure, sessions_in_overlap
from quiesce.storage.journal.reply import Reply, parse_unsigned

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
            f"its calls to {server} have overlapped, and there is no saved state from after them"
        )


class SessionRebuilder:
    """Rebuilds the tool sessions of a recovered or forked run, by resending its calls.

    `requests` holds the run's requests by call number.
    """

    def __init__(self, run: LoopRun, send: Send) -> None:
        self._journal, self._lineage, self._send = run.journal, run.lineage, send
        self._clock = run.scheduler.clock
        self._has_no_snapshot = run.plan.cause == "rescored"
        self._attempt_index = run.run.attempt_index
        self._confirming = defaultdict[str, asyncio.Lock](asyncio.Lock)  # by server
        self._confirmed: set[str] = set()
        self.requests: dict[int, httpx.Request] = {}

    async def confirm_reads(self, waiting: Entry) -> None:
        """Before the run's first call to a session, resend its last reads that are in doubt.

        Raises:
            SessionDiverged: One of them got a different response.
        """
        server = waiting.server
        async with self._confirming[server]:
            if server not in self._confirmed and (revision := self._journal.revisions.get(server)):
                await self._resend_calls(waiting, revision)
            self._confirmed.add(server)

    async def outcome_of(self, entry: Entry, request: httpx.Request) -> Outcome:
        """Send a call, and rebuild the session if it does not match the journal.

        Raises:
            SessionDiverged: An earlier call got a different response when it was resent.
            CallsOverlapped: An earlier call cannot be resent.
        """
        outcome = await self._send(entry, request, {})
        if code_of(outcome) != wire.REVISION_MISMATCH or self._has_own_read(entry.server):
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
            if await self._resend_mutations(entry, revision):
                outcome = await self._send(entry, request, {})
            limit = min(limit, revision) - 1  # that state belonged to a different history
        return outcome

    async def align(self, server: str, url: httpx.URL) -> None:
        """Bring a tool session to the state at which a forked or truncated journal ends (B3).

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
            if not await self._resend_mutations(carrier, revision or 0):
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

    async def _resend_mutations(self, waiting: Entry, since: int) -> bool:
        """Resend the calls that changed the session, except for the first `since` of them.

        The reads among them are resent too, because only those may show what a change has done.
        `waiting` is the call that needs the rebuilt session. Return False if the session's state
        does not come from this journal's calls.
        """
        mutations = list(self._mutations(waiting.server))
        if any(entry.last_overlap for entry, _, _ in mutations[since:]):
            raise CallsOverlapped(waiting.server)
        return await self._resend_calls(waiting, since)

    async def _resend_calls(self, waiting: Entry, since: int) -> bool:
        for entry, revision, chain in self._session_calls(waiting.server):
            is_read_in_doubt = entry.revision == revision == since and self._runs_since(entry) > 1
            if (entry.revision or 0) > since or not since or is_read_in_doubt:
                original_headers = {
                    wire.REQUEST: request_id(self._lineage, entry),
                    wire.EXPECT_REVISION: str(revision),
                    recovery.EXPECT_CHAIN: chain,
                }
                outcome = await self._send(waiting, self.requests[entry.number], original_headers)
                if revision_of(outcome) is None:
                    return False
                recorded = entry.outcome and self._journal.revealed(entry, entry.outcome)
                if not _matches_recorded(outcome, recorded):
                    raise SessionDiverged(entry)
        return True

    def _runs_since(self, read: Entry) -> int:
        """Return how many runs have begun since the one that received this read.

        Any run in between may have rebuilt the session, and ended before it had compared the read.
        The session then matches the journal, although its hidden state may be another.
        """
        if self._has_no_snapshot or read.last_overlap:
            return 1
        if self._journal.is_inherited(read.number):
            return self._attempt_index - self._lineage + 1
        return self._attempt_index - read.attempt_index

    def _has_own_read(self, server: str) -> bool:
        """Return whether a rebuild must be left to the next run, for `_runs_since` to count it."""
        reads = (call for call, before, _ in self._session_calls(server) if call.revision == before)
        return any(read.revision and not self._runs_since(read) for read in reads)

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
    return (resent.status, resent.body) == (recorded.status, recorded.body) and (
        chain_of(recorded) in ("", chain_of(resent))
    )
