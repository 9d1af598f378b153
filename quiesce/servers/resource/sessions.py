"""A resource server's record of each rollout's session: saving, importing and rewinding it."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import hashlib
import itertools
import json
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
from attrs import define, evolve, field, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import recovery, wire, work
from quiesce.participants.gym.protocol.deltas import TrackedDict
from quiesce.participants.gym.saved.chunked_records import (
    GrowingRecords,
    Read,
    SavedIncrements,
    increment_key,
)
from quiesce.participants.gym.saved.resources import (
    LoggedRequests,
    RecordedResponse,
    SavedSession,
    part_counts,
    read_part,
)
from quiesce.servers.hold.part import (
    ExportCache,
    IsIdle,
    KeyedRecords,
    PartExport,
    trusted_json_line,
)
from quiesce.servers.resource.codec_queue import CodecQueue
from quiesce.servers.resource.options import Mode, SessionCodec
from quiesce.servers.resource.overlap import CallGroup
from quiesce.servers.resource.request_log import RequestLog
from quiesce.storage.journal.pieces import CLOSED, PIECES
from quiesce.util import strict
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger
from quiesce.util.reply import Reply

log = logger("quiesce.gym.resource")

MAX_ANSWERS = 1024  # recorded responses per session
EXPORT_SHARE = 0.02  # of a server's time, for exports that no save has asked for
EXPORT_BURST_S = 0.05  # how much of that time can be saved up
_REWINDS = itertools.count(1)


CHAIN_LETTERS = 16
_VOLATILE_HEADERS = frozenset(
    {"date", "content-length", recovery.CHAIN, recovery.REBUILT_BY, work.RECORDED, PIECES, CLOSED}
)


@frozen
class Boundary:
    """A copy of a session as it was between two calls (H24).

    Attributes:
        state: The codec's export, as JSON text.
    """

    version: Any
    attempt_index: int
    lineage: int
    revision: int
    answers: tuple[tuple[str, RecordedResponse], ...]
    requests: LoggedRequests
    state: str

    @property
    def content(self) -> Any:
        """A value that differs for two copies of a session, unless they are equal."""
        return self.version[0], self.state

    @property
    def global_changes(self) -> int:
        """The value of `SessionsPart.global_changes` when the copy was made."""
        return int(self.version[1])


@define(eq=False)
class ResourceSession:
    """A rollout's session in a tool, since the rollout last started from its prompt.

    Attributes:
        uncertain: Whether its state is unknown, after an outage in a mutation or a failed replay.
        pinned: What a snapshot holds of it while a call runs, or None between calls.
        exported: The last boundary at which its codec exported it.
        is_export_due: Whether a save has found it in a call since then.
        queued_version: Its version when its async codec was last told to export it.
        next_export_s: When that codec may export it again.
        log: The requests that rebuild it.
        state: What its codec exported, until a restore has imported it.
        chain: A digest of its mutations and their responses, or "" before the first.
        rebuilt_by: The rebuild that has made its last change, if one has (L5).
        rewind: Identifies its last rewind, or is 0.
        lines: Its records in the snapshot that it was read from.
        group: Its latest calls, if they may overlap.
        stays_pinned: Whether calls have overlapped, so that its log no longer rebuilds it (W97).
    """

    run: wire.RunId
    lineage: int
    revision: int = 0
    answers: OrderedDict[str, RecordedResponse] = field(factory=OrderedDict)
    uncertain: bool = False
    pinned: Boundary | None = None
    exported: Boundary | None = None
    is_export_due: bool = False
    queued_version: Any = None
    next_export_s: float = -math.inf
    log: RequestLog = field(factory=RequestLog)
    state: Any = None
    chain: str = ""
    rebuilt_by: str = recovery.NOT_REBUILT
    rewind: int = 0
    lines: SavedIncrements[LoggedRequests] | None = None
    group: CallGroup | None = None
    stays_pinned: bool = False
    number: int = field(factory=itertools.count().__next__)

    @property
    def version(self) -> Any:
        """A value that changes whenever the session's saved record does."""
        return self.number, self.run, self.lineage, self.revision, self.rewind

    @property
    def position(self) -> tuple[int, int]:
        """A value that is greater for a later copy of the session."""
        return self.run.attempt_index, self.revision

    def record(self, request_id: str, response: RecordedResponse) -> None:
        """Store a response, so that a retry of the request gets it too.

        Also update `chain`, the hash of the session's changes so far, from the response's header.
        """
        self.answers[request_id] = response
        headers = dict(response.reply.headers)
        self.chain = headers.get(recovery.CHAIN, "")
        self.rebuilt_by = headers.get(recovery.REBUILT_BY, recovery.NOT_REBUILT)
        if len(self.answers) > MAX_ANSWERS:
            self.answers.popitem(last=False)

    def response_to(
        self, request_id: str, digest: str, revision: int | None, chain: str
    ) -> RecordedResponse | None:
        """Return the recorded response to this request, if it was applied to the same state."""
        response = self.answers.get(request_id)
        if response is None or (response.digest, response.revision - 1) != (digest, revision):
            return None
        is_same_history = not chain or chained(chain, digest, response.reply) == response.reply
        return response if is_same_history else None

    def forget_responses(self, revision: int) -> None:
        """Drop the responses up to change number `revision`, which will not be requested again."""
        for request_id in [k for k, v in self.answers.items() if v.revision <= revision]:
            del self.answers[request_id]

    def check_state(self, revision: int | None, chain: str = "") -> None:
        """Raise Refused unless the session is in the state that the caller expects.

        `revision` is the expected number of changes, and `chain` their hash. None and "" match any.
        """
        if revision not in (None, self.revision) or chain not in ("", self.chain):
            detail = (
                f"The session is at revision {self.revision}, but the caller expects {revision}, "
                "or a different history."
            )
            raise Refused(wire.REVISION_MISMATCH, detail)

    def reset(self, run: wire.RunId, lineage: int) -> None:
        """Empty the session's records, because its rollout starts from its prompt again.

        `lineage` is the number of the run in which it did so.
        """
        self.run, self.lineage, self.revision = run, lineage, 0
        self.answers.clear()
        self.exported = None
        self.group = None
        self.pinned = None
        self.stays_pinned = False
        self.rebuilt_by = recovery.NOT_REBUILT
        self.uncertain, self.log, self.chain = False, RequestLog(), ""

    def note_rewind(self) -> None:
        """Take a new rewind number, which becomes part of the session name that the app sees.

        An app without a codec keeps the stale state under the old name. The number is unique in
        this process, because a dropped session may have had the same rollout and seed.
        """
        self.rewind = next(_REWINDS)


class SessionsPart(ExportCache):
    """Builds what a resource server saves: the tool session of each rollout.

    Args:
        shared: Whether sessions share their state, so that none can be left out.
        agents_rerun: Whether a restored agent sends all its calls again, to a new session.
        queue: What `codec` wraps, if the app's codec is async.

    Attributes:
        global_changes: Counts the calls that may have changed any session.
        on_change: Called with a rollout and its session when `newest_boundary` may have changed.
        forecast_key: If set, the key under which `status` counts its sessions (W80).
    """

    forecast_key = ""

    def __init__(
        self,
        sessions: TrackedDict[ResourceSession],
        codec: SessionCodec,
        mode: Mode,
        *,
        shared: bool = False,
        agents_rerun: bool = False,
        queue: CodecQueue | None = None,
    ) -> None:
        super().__init__(sessions)
        self._sessions, self._codec, self._mode, self._shared = sessions, codec, mode, shared
        self._agents_rerun = agents_rerun
        self._queue = queue
        self.global_changes = self._seen_global_changes = 0
        self.on_change: Callable[[str, ResourceSession], None] = lambda *_: None
        self._revisions = TrackedDict[int]()
        self._lines = GrowingRecords(
            self._logged_requests,
            self._line,
            grows=mode == "replay",
            trimmed_line=partial(self._line, is_last=False),
        )
        # The sessions that were in a call at their last refresh. It may end while they are written.
        self._pinned: dict[str, Boundary] = {}
        self._next_export_s = -math.inf
        self._export_errors = ThrottledLog(log)

    def start_over_reason(self, session: ResourceSession) -> str | None:
        """Return the code for why the session cannot be saved, or None if it can."""
        if self._mode == "restart_only" and not self._agents_rerun:
            return wire.RESTART_ONLY
        return wire.UNCERTAIN if session.uncertain else None

    @contextlib.contextmanager
    def pinning(self, name: str, session: ResourceSession) -> Iterator[None]:
        """Keep what the block does to a session out of snapshots, until the block ends (H24)."""
        if not (self._shared or session.stays_pinned) and self.start_over_reason(session) is None:
            session.pinned = self._boundary_before_call(name, session)
        try:
            yield
        finally:
            if self._mode == "replay" and session.group and session.group.has_overlapped:
                session.stays_pinned = True
            if not session.stays_pinned:
                session.pinned = None
        self.export_in_background(name, session)
        self.on_change(name, session)

    def newest_boundary(self, name: str, session: ResourceSession) -> Boundary | None:
        """Return a session as a save would find it now, or None if a save would leave it out."""
        if self._sessions.entries.get(name) is not session or self.start_over_reason(session):
            return None
        return self._saved_boundary(session) or self._boundary_before_call(name, session)

    def empty(self, session: ResourceSession) -> Boundary:
        """Return a session as it was before its first call."""
        return self._boundary(ResourceSession(session.run, session.lineage))

    async def export_all(self) -> None:
        """Export each session that is between two calls, whatever exports have cost so far."""
        sessions = list(self._sessions.entries.items())
        for name, session in sessions:
            await (self._queue.until_idle(name) if self._queue else asyncio.sleep(0))
            is_live = self._sessions.entries.get(name) is session
            if not (is_live and session.revision) or session.pinned or session.uncertain:
                continue
            if self._queue is not None:
                session.next_export_s = -math.inf
                self.export_in_background(name, session)
            else:
                self._try_export(name, session)
        for name, _ in sessions:
            if self._queue is not None:
                await self._queue.until_idle(name)

    def shared_boundaries(self) -> dict[str, Boundary]:
        """Return all sessions of a held server. Raises Refused if its codec fails."""
        sessions = self._sessions.entries.items()
        return {name: session.pinned or self._export(name, session) for name, session in sessions}

    def forecast_counts(self) -> dict[str, int]:
        """Return the entries for `Report.counts` that say what a crash would cost (W80)."""
        count = len(self._sessions.entries)
        return {self.forecast_key: count} if self.forecast_key and count else {}

    def must_wait_to_export(self, session: ResourceSession) -> bool:
        """Return whether `newest_boundary` lacks a call only because exports have cost too much."""
        last = session.exported
        is_behind = last is not None and last.version != self._version(session)
        is_blocking = self._mode == "export" and self._queue is None
        return is_behind and is_blocking and self.until_next_export_s() > 0

    def until_next_export_s(self) -> float:
        return self._next_export_s - now_s()

    def note_import(self, session: ResourceSession, state: Any) -> None:
        """Take an imported state as the session's last export, if its codec is async."""
        if self._queue is not None:
            session.exported = self._boundary(session, json.dumps(state))
            session.queued_version = session.exported.version

    def export_in_background(self, name: str, session: ResourceSession) -> None:
        """Have an async codec export a changed session, for at most half of the time."""
        if self._queue is None or self._sessions.entries.get(name) is not session:
            return
        is_at_rest = not (session.pinned or session.uncertain or name in self._queue.pending)
        has_changed = session.revision and session.queued_version != self._version(session)
        began_s = now_s()
        if not (is_at_rest and has_changed and began_s >= session.next_export_s):
            return
        last = self._saved_boundary(session)
        boundary = self._boundary(session)
        session.queued_version = boundary.version

        def adopt() -> None:
            session.next_export_s = 2 * now_s() - began_s
            state = _exported(self._codec, name)
            if session.exported is last and self._sessions.entries.get(name) is session:
                session.exported = evolve(boundary, state=state)
                self._sessions.mark_dirty(name)
                self.on_change(name, session)

        self._queue.start_export(name, adopt)

    def _saved_boundary(self, session: ResourceSession) -> Boundary | None:
        """Return what a save holds in place of the live session, or None if it can export that."""
        if session.pinned is not None or self._queue is None:
            return session.pinned
        if session.exported is None:
            session.exported = self.empty(session)
        return session.exported

    def pin_restored(self, session: ResourceSession) -> None:
        """Let snapshots hold a restored session as it was read, until the app can import it."""
        session.pinned = self._boundary(session, json.dumps(session.state))

    def _boundary_before_call(self, name: str, session: ResourceSession) -> Boundary:
        """Return the session as it is now, or its last export if a new one would cost too much.

        Beyond `EXPORT_SHARE`, a session is exported only after a save has had to skip it. So the
        result lacks at most the calls that began between two saves.
        """
        if self._mode != "export":
            return self._boundary(session)
        if self._queue is not None and (saved := self._saved_boundary(session)):
            return saved
        if not session.revision:  # The app may not know the session yet.
            session.exported = self._boundary(session)
        last = session.exported
        if last is not None and last.version == self._version(session):
            return last
        began_s = now_s()
        if last is None or session.is_export_due or began_s >= self._next_export_s:
            last = self._try_export(name, session) or last
            if began_s >= self._next_export_s:
                since_s = max(self._next_export_s, began_s - EXPORT_BURST_S / EXPORT_SHARE)
                self._next_export_s = since_s + (now_s() - began_s) / EXPORT_SHARE
        return last or self.empty(session)

    def _try_export(self, name: str, session: ResourceSession) -> Boundary | None:
        """Export a session, or log why its codec has failed and return None."""
        try:
            return self._export(name, session)
        except Refused as error:
            then = "Until the codec is mended, a restore sends the session's later calls again."
            self._export_errors.record("Could not save a tool's session", error, then)
            return None

    def _export(self, name: str, session: ResourceSession) -> Boundary:
        """Return a session that is between two calls. Raises Refused if its codec fails."""
        if self._mode != "export":
            return self._boundary(session)
        session.is_export_due = False
        boundary = self._boundary(session, _exported(self._codec, name))
        if not self._shared:
            session.exported = boundary
        return boundary

    def _boundary(self, session: ResourceSession, state: str = "null") -> Boundary:
        return Boundary(
            self._version(session),
            session.run.attempt_index,
            session.lineage,
            session.revision,
            tuple(session.answers.items()),
            session.log.record(),
            state,
        )

    def _version(self, session: ResourceSession) -> Any:
        return session.version, self.global_changes

    def refresh_changed(self, is_idle: IsIdle = lambda _: True) -> None:
        """Update what the next snapshot saves of each session that has changed and is idle.

        After a call outside any rollout, every session counts as changed.
        """
        if self._seen_global_changes != self.global_changes:
            self._seen_global_changes = self.global_changes
            for name in self._sessions.entries:
                self._sessions.mark_dirty(name)
        super().refresh_changed(is_idle)

    def _refresh(self, name: str) -> None:
        """Update what is saved of this rollout's session, or note why it cannot be saved."""
        session = self._sessions.entries.get(name)
        self._restarts.pop(name, None)
        if session is not None and (reason := self.start_over_reason(session)):
            self._restarts[name], session = wire.Restart(name, reason), None
        if session is None:
            self._forget(name)
            return
        self._pinned.pop(name, None)
        version = self._version(session)
        self.export_in_background(name, session)
        if (pinned := self._saved_boundary(session)) is not None:
            self._pinned[name] = pinned
            session.is_export_due = True
            version = pinned.version
        if self._lines.version(name) != version:
            self._lines.put(name, version)
            self._revisions.put(name, (pinned or session).revision)

    def _forget(self, name: str) -> None:
        """Remove the rollout's session from what is saved."""
        self._pinned.pop(name, None)
        self._lines.drop(name)
        self._revisions.drop(name)

    def share(self, restored: Mapping[str, ResourceSession]) -> dict[str, Any]:
        """Let the next snapshot reuse the records of restored sessions that have not changed.

        Return a marker for detecting changes to each record. A reused record has an old run number,
        which is harmless, because a session also accepts the later runs that continue it.
        """
        versions: dict[str, Any] = {}
        for name, session in restored.items():
            lines, session.lines = session.lines, None
            if lines is not None and self._sessions.entries.get(name) is session:
                versions |= self._lines.restore(name, lines, self._version(session))
                self._revisions.put(name, session.revision)
        return versions

    def export(self) -> PartExport:
        """Return the sessions' records and revisions for a snapshot."""
        counts = part_counts(self._revisions.entries, self._restarts)
        report = wire.Report("", counts=counts, restarts=tuple(self._restarts.values()))
        may_drift = self._mode == "export"
        records = {"sessions": KeyedRecords(self._lines.versions, self._lines.line, may_drift)}
        without = None if self._shared else self.without
        return PartExport(records, report, {"revisions": self._revisions}, without=without)

    def record(self, rollout_id: str) -> dict[str, Any]:
        """Return one session's record, as a snapshot would contain it."""
        session = self._sessions.entries[rollout_id]
        boundary = self._saved_boundary(session) or self._export(rollout_id, session)
        record: dict[str, Any] = json.loads(line_of(rollout_id, boundary, boundary.requests, 0))
        return record

    def _pinned_boundary(self, rollout_id: str) -> Boundary | None:
        """Return what to write in place of the live session. A call may begin during a precopy."""
        return self._pinned.get(rollout_id) or self._saved_boundary(
            self._sessions.entries[rollout_id]
        )

    def _logged_requests(self, rollout_id: str) -> tuple[Any, LoggedRequests]:
        """Return the version and the logged requests of a rollout's session."""
        if pinned := self._pinned_boundary(rollout_id):
            return pinned.version, pinned.requests
        session = self._sessions.entries[rollout_id]
        return self._version(session), session.log.record()

    def _line(
        self, rollout_id: str, requests: LoggedRequests, number: int, *, is_last: bool = True
    ) -> bytes:
        """Export a rollout's session through the codec, and encode it for sessions.jsonl.

        A long request log is split over several lines, and `number` counts them from 0.
        """
        boundary = self._pinned_boundary(rollout_id)
        if boundary is None:
            session = self._sessions.entries[rollout_id]
            boundary = self._export(rollout_id, session)
            if self._mode == "export":  # The log's copy wins a tie, so it must not stay older.
                self.on_change(rollout_id, session)
        if not is_last:
            boundary = evolve(boundary, answers=())
        return line_of(rollout_id, boundary, requests, number)


def _exported(codec: SessionCodec, rollout_id: str) -> str:
    """Export a session as JSON text, since the app may later mutate the object it returned."""
    try:
        return strict.encoded(codec.export_session(rollout_id), "state")
    except Exception as error:
        detail = f"export_session({rollout_id!r}): {type(error).__name__}: {error}"
        raise Refused(wire.BAD_STATE, detail) from error


def line_of(rollout_id: str, session: Boundary, requests: LoggedRequests, number: int) -> bytes:
    """Encode a tool session as a line of sessions.jsonl.

    A long request log is split over several lines, and `number` counts them from 0.
    """
    record = {
        "rollout_id": rollout_id,
        "attempt_index": session.attempt_index,
        "lineage": session.lineage,
        "revision": session.revision,
        "answers": [_encode_response(*response) for response in session.answers],
        "requests": requests.record(),
    }
    if number:
        record |= increment_key(number, requests)
    unfinished = memoryview(trusted_json_line(record))[: -len(b"}\n")]
    return b"".join((unfinished, b',"state":', session.state.encode(), b"}\n"))


def _encode_response(request_id: str, response: RecordedResponse) -> dict[str, Any]:
    """Return a recorded response as the JSON object that a snapshot stores."""
    return {
        "request_id": request_id,
        "digest": response.digest,
        "revision": response.revision,
        "status": response.reply.status,
        "headers": response.reply.headers,
        "body_base64": msgspec.to_builtins(response.reply.body),
    }


def read_and_check(read: Read) -> tuple[dict[str, ResourceSession], wire.Report]:
    """Load a resource server's snapshot files, and return sessions by rollout and a report.

    `read(name)` yields the records of one file. Raises ValueError if they are invalid.
    """
    found, report = read_part(read)
    return {name: _restored(saved) for name, saved in found.items()}, report


def _restored(saved: SavedSession) -> ResourceSession:
    run = wire.RunId(0, saved.attempt_index)
    log = RequestLog(saved.lines.complete.saved())
    session = ResourceSession(
        run, saved.lineage, saved.revision, log=log, state=saved.state, lines=saved.lines
    )
    for request_id, response in saved.answers:
        session.record(request_id, response)
    return session


# -- dropping and importing sessions ---------------------------------------------------------------


@frozen
class CodecAdapter:
    """Wraps an optional codec, and limits its errors to one session unless state is shared."""

    codec: SessionCodec | None
    isolation: wire.Isolation

    def drop(self, rollout_id: str) -> None:
        """Delete the rollout's session through the codec, if there is one."""
        if self.codec is not None:
            self.codec.drop_session(rollout_id)

    def try_drop(self, rollout_id: str) -> None:
        """Delete a finished session through the codec, and log an error instead of raising it.

        Other sessions can then still be restored, and the deletion is retried before this rollout
        starts again. If the sessions share their state, the error is raised.
        """
        try:
            self.drop(rollout_id)
        except Exception as error:
            if self.isolation != "per_session":
                raise
            log.warning(
                "The codec's drop_session(%r) raised %s: %s. The session may be left behind.",
                rollout_id,
                type(error).__name__,
                error,
            )

    def try_import(self, rollout_id: str, state: Any) -> bool:
        """Import a session, and return whether that succeeded.

        After a failure only this rollout starts over, because its session is missing. If the
        sessions share their state, none may be missing, so a failure raises Refused.
        """
        if self.codec is None or state is None:
            return True
        try:
            self.codec.import_session(rollout_id, state)
        except Exception as error:
            detail = f"import_session({rollout_id!r}): {type(error).__name__}: {error}"
            if self.isolation != "per_session":
                raise Refused(wire.BAD_STATE, detail) from error
            log.warning("%s starts over: %s", rollout_id, detail)
            self.try_drop(rollout_id)
            return False
        return True


# -- rewinding, so that the agent can send the later calls again (L5) ------------------------------


def chained(before: str, request_digest: str, reply: Reply) -> Reply:
    """Return the reply with a header that hashes the session's changes, including this call.

    `before` is the previous hash. Two histories can have the same number of changes, and only this
    hash tells them apart.
    """
    headers = [pair for pair in reply.headers if pair[0] not in _VOLATILE_HEADERS]
    digest = hashlib.sha256(repr((before, request_digest, reply.status, headers)).encode())
    digest.update(reply.body)
    return with_chain(reply, digest.hexdigest()[:CHAIN_LETTERS])


def with_chain(reply: Reply, chain: str) -> Reply:
    """Return the reply with this digest of the session's history in a header."""
    headers = [pair for pair in reply.headers if pair[0] != recovery.CHAIN]
    return Reply(reply.status, (*headers, (recovery.CHAIN, chain)), reply.body)


def with_rebuilt_by(reply: Reply, rebuilt_by: str) -> Reply:
    if rebuilt_by == recovery.NOT_REBUILT:
        return reply
    return evolve(reply, headers=(*reply.headers, (recovery.REBUILT_BY, rebuilt_by)))


def rewind(
    rollout_id: str,
    session: ResourceSession,
    saved_session: ResourceSession | None,
    limit: int,
    states: CodecAdapter,
) -> bool:
    """Set the session back to at most `limit` changes, and return whether it was modified.

    Use the newest state within that limit: the current one, `saved_session`, or an empty one.
    `states` applies the result to the app.
    """
    if saved_session is not None and (
        saved_session.lineage != session.lineage or saved_session.revision > limit
    ):
        saved_session = None
    if (
        saved_session.revision if saved_session else 0
    ) <= session.revision <= limit and not session.uncertain:
        return False
    replace_state(rollout_id, session, saved_session, states)
    return True


def replace_state(
    rollout_id: str,
    session: ResourceSession,
    saved_session: ResourceSession | None,
    states: CodecAdapter,
) -> None:
    """Give the session a saved state, or empty it if there is none or its import fails."""
    states.drop(rollout_id)
    session.reset(session.run, session.lineage)
    session.note_rewind()
    if saved_session is not None and states.try_import(
        rollout_id, copy.deepcopy(saved_session.state)
    ):
        session.revision, session.chain = saved_session.revision, saved_session.chain
        session.rebuilt_by = saved_session.rebuilt_by
        session.answers.update(saved_session.answers)
        session.log = RequestLog(saved_session.log.record().saved())
