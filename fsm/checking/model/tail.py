"""A model of a job that is restored from a snapshot and the tail of its log (F14).

The job has one step of one rollout, whose agent draws a puzzle from a tool, calls the model, and
then uses the puzzle. Every draw has the same chain, and only a read that follows it shows the
puzzle. Here both are one call. A puzzle or a reply is the number of the run that made it.

A fault is a crash, after which the user may go back a snapshot. It loses the lines that are not
durable, as a power cut does, and a kill is the case in which they have just become durable. Damage
leaves the tail of an earlier crash, so only the line whose loss could mislead a restore is damaged.
Holds and lost servers are left to `protocol.py` and `recovery.py`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from enum import Enum
from functools import reduce
from typing import NamedTuple

FAULTS = 2
SAVES = 1  # published snapshots, besides the first of each process
DRAW, MODEL, USE = LOOP = ("draws a puzzle", "calls the model", "uses the puzzle")
FRESH, CONTINUATION, RECOVERY = "fresh", "continuation", "recovery"


class TailGuard(Enum):
    """The rules of F14 that a test can disable."""

    JOURNAL_FIRST = "F14.1: a journal is durable before the agent gets an outcome"
    LEDGER_BEFORE_RUN = "F14.1: the ledger is durable before a run is sent"
    LEDGER_BEFORE_STEP = "F14.1: the ledger is durable before a step is returned"
    PREFIX = "F14.2: a tail ends before its first damaged line"
    SUPERSEDED = "F14.2: a tail is empty if it says that a later snapshot was published"
    PUBLISHED_ONLY = "F14.2: the ledger names no snapshot that may still be aborted"
    RECOVERED = "F14.3: a rollout with a journal is restored as a recovered run"
    FIRST_SAVE = "F14.4: a process publishes a snapshot before it sends a run"
    OLD_LOG = "F14.4: the restored log stays until a snapshot is published"
    TAKEOVER = "F14.8: a later run logs a session before it changes it"
    CONFIRM = "L5: the reads of a state that another rebuild has made are compared again"


ALL_GUARDS = frozenset(TailGuard)


class LedgerLine(NamedTuple):
    """The rollout's ledger entry, and how many snapshots its process has published."""

    run: int = 0
    expect: str = FRESH
    result: tuple[int, ...] = ()
    published: int = 0


class JournalLine(NamedTuple):
    run: int
    outcomes: tuple[int, ...] = ()


class SessionLine(NamedTuple):
    run: int = 0
    puzzle: int | None = None
    is_unchecked: bool = False  # whether a rebuild has drawn it, and the read will differ


class LogLines(NamedTuple):
    """One line of a log, or the last line of each kind in a part of it."""

    ledger: LedgerLine | None = None
    journal: JournalLine | None = None
    session: SessionLine | None = None

    def then(self, later: LogLines) -> LogLines:
        return LogLines(
            later.ledger or self.ledger,
            later.journal or self.journal,
            later.session or self.session,
        )


NO_LINES = LogLines()


class TailSnapshot(NamedTuple):
    """A snapshot, with the durable lines of its log before and after the cut.

    Attributes:
        number: It counts the snapshots of its process from 1.
        is_live: Whether new lines extend its tail.
        is_damaged: Whether a line after the cut is damaged.
    """

    number: int
    before: LogLines
    tail: LogLines = NO_LINES
    is_live: bool = True
    is_damaged: bool = False


class TailProcess(NamedTuple):
    """What a crash destroys. `unsynced` has the lines that are written, but not yet durable."""

    entry: LedgerLine
    journal: JournalLine | None
    session: SessionLine
    durable: LogLines
    unsynced: tuple[LogLines, ...] = ()
    draft: TailSnapshot | None = None
    is_sent: bool = False
    goes_back: bool = False
    has_returned: bool = False

    @property
    def written(self) -> LogLines:
        return reduce(LogLines.then, self.unsynced, self.durable)

    def appending(self, line: LogLines) -> TailProcess:
        return self._replace(unsynced=(*self.unsynced, line))


FIRST_PROCESS = TailProcess(LedgerLine(), None, SessionLine(), NO_LINES)


class TailWorld(NamedTuple):
    """The two newest snapshots, the running process, and what only the checker knows.

    Attributes:
        is_settled: The log names the newest snapshot, and the older logs are deleted.
        received: How many outcomes the agent has received in its present history.
        sent: The highest run number that was sent.
        returned: The step that the trainer has received.
    """

    faults: int
    job: TailProcess = FIRST_PROCESS
    saves: int = SAVES
    snapshots: tuple[TailSnapshot, ...] = ()
    is_settled: bool = False
    received: int = 0
    sent: int = -1
    returned: tuple[int, ...] = ()
    broken: str = ""


Move = tuple[str, TailWorld]


def _without_old_logs(snapshots: tuple[TailSnapshot, ...]) -> tuple[TailSnapshot, ...]:
    return tuple(it if it.is_live else it._replace(tail=NO_LINES) for it in snapshots)


def _going_back(world: TailWorld, job: TailProcess) -> TailWorld:
    job = job._replace(journal=JournalLine(job.entry.run), goes_back=True)
    return world._replace(job=job, received=0)


class TailModel:
    """Models the log of one rollout through saves, crashes and restores."""

    name, participants = "the log's tail", 1

    def __init__(self, faults: int = FAULTS, guards: frozenset[TailGuard] = ALL_GUARDS) -> None:
        self.faults = faults
        self.outcomes = Counter[str]()
        self._off = ALL_GUARDS - guards

    def start(self) -> TailWorld:
        """Return the first process, in an empty folder."""
        return TailWorld(self.faults)

    def canonical(self, world: TailWorld) -> TailWorld:
        """Return the world unchanged, since this model has no symmetric states."""
        return world

    def ended(self, world: TailWorld) -> bool:
        """Return whether the running process has returned the step."""
        return world.job.has_returned

    def problem(self, world: TailWorld) -> str:
        """Return the rule that the last move has broken, or ""."""
        return world.broken

    def moves(self, world: TailWorld) -> Iterator[Move]:
        """Yield every possible next move, as its description and the resulting world."""
        job = world.job
        yield from self._saves(world, job)
        if job.entry.published or TailGuard.FIRST_SAVE in self._off:
            yield from self._trainer(world, job)
            if job.is_sent and job.journal:
                yield from self._agent(world, job, job.journal)
        if job.session.puzzle is not None and job.session != job.written.session:
            appended = job.appending(LogLines(session=job.session))
            yield "the tool appends the session", world._replace(job=appended)
        if job.unsynced:
            yield "a line becomes durable", self._sync(world, job, is_damaged=False)
        if world.faults:
            is_empty = job.unsynced and job.unsynced[0].session == SessionLine(job.entry.run)
            if is_empty and world.saves and not job.draft:  # A later save would hide the damage.
                damaged = self._sync(world._replace(saves=0), job, is_damaged=True)
                yield "the empty session's line is damaged", damaged
            yield from self._crashes(world._replace(faults=world.faults - 1))

    # -- the trainer ---------------------------------------------------------------------------

    def _saves(self, world: TailWorld, job: TailProcess) -> Iterator[Move]:
        if draft := job.draft:
            yield "the save fails, and aborts", world._replace(job=job._replace(draft=None))
            saves = world.saves - bool(job.entry.published)
            job = job._replace(draft=None, entry=job.entry._replace(published=draft.number))
            snapshots = (*world.snapshots[-1:], draft)
            published = world._replace(job=job, saves=saves, snapshots=snapshots, is_settled=False)
            yield "the snapshot is published", published
        elif not job.unsynced and (world.saves or not job.entry.published):
            before = job.durable._replace(ledger=job.entry)
            draft = TailSnapshot(job.entry.published + 1, before)
            yield "a save makes its cut", world._replace(job=job._replace(draft=draft))

    def _trainer(self, world: TailWorld, job: TailProcess) -> Iterator[Move]:
        line = job.entry
        if job.draft and TailGuard.PUBLISHED_ONLY in self._off:
            line = line._replace(published=job.draft.number)
        is_durable = line == job.durable.ledger
        if line != job.written.ledger:
            yield "the ledger is appended", world._replace(job=job.appending(LogLines(line)))
        if is_durable and line.published and len(world.snapshots) > 1 and not world.is_settled:
            snapshots = _without_old_logs(world.snapshots)
            yield "older logs are deleted", world._replace(snapshots=snapshots, is_settled=True)
        run, expect, result, _ = line
        if result:
            if not job.has_returned and (is_durable or TailGuard.LEDGER_BEFORE_STEP in self._off):
                if world.returned not in ((), result):
                    world = world._replace(broken="F14.1: a returned step is formed differently")
                job = job._replace(has_returned=True)
                yield "the step is returned", world._replace(job=job, returned=result)
        elif not job.is_sent and (is_durable or TailGuard.LEDGER_BEFORE_RUN in self._off):
            if run <= world.sent:
                world = world._replace(broken="L6: a run number is used twice")
            logged = job.written.journal if expect == RECOVERY else None
            journal = (logged or job.journal or JournalLine(run))._replace(run=run)
            job = job._replace(is_sent=True, journal=journal)
            world = world._replace(job=job, sent=run)
            yield f"run {run} is sent ({expect})", world
            if run == 1 and journal.outcomes:
                yield f"run {run} is sent, and its changed code goes back", _going_back(world, job)

    # -- the agent and its tool ----------------------------------------------------------------

    def _agent(self, world: TailWorld, job: TailProcess, journal: JournalLine) -> Iterator[Move]:
        if journal != job.written.journal:
            appended = job.appending(LogLines(journal=journal))
            yield "the worker appends the journal", world._replace(job=appended)
        if journal != job.durable.journal and TailGuard.JOURNAL_FIRST not in self._off:
            return
        run, outcomes = journal
        if job.goes_back:
            entry = job.entry._replace(run=run + 1, expect=RECOVERY)
            job = job._replace(
                entry=entry, session=SessionLine(run), is_sent=False, goes_back=False
            )
            yield "the run ends, and its session is rewound", world._replace(job=job)
            return
        world = world._replace(received=max(world.received, len(outcomes)))
        if len(outcomes) == len(LOOP):
            job = job._replace(entry=job.entry._replace(result=outcomes), is_sent=False)
            yield "the trainer gets the result", world._replace(job=job)
            return
        call = LOOP[len(outcomes)]
        outcome = run if call == MODEL else job.session.puzzle
        if outcome is None:
            yield from self._empty_session(world, job, journal)
            return
        if call == MODEL and world.received > len(outcomes):
            world = world._replace(broken="F14.1: a reply that was received is generated again")
        if call == USE and outcome != outcomes[0]:
            if job.session.is_unchecked and TailGuard.CONFIRM not in self._off:
                yield "the read differs, so the rollout goes back", _going_back(world, job)
                return
            world = world._replace(broken="L5: a journal is paired with another session")
        job = job._replace(journal=JournalLine(run, (*outcomes, outcome)))
        yield f"the agent {call}, and gets {outcome}", world._replace(job=job)

    def _empty_session(
        self, world: TailWorld, job: TailProcess, journal: JournalLine
    ) -> Iterator[Move]:
        """Yield the moves that give the session a puzzle, for a new draw or to catch up (L5)."""
        run, outcomes = journal
        empty = SessionLine(run)
        drawn = job._replace(session=SessionLine(run, run))
        takes_over = job.entry.expect != FRESH and TailGuard.TAKEOVER not in self._off
        if outcomes and job.entry.expect != RECOVERY:
            broken = "F14.3: a session lags, and its run cannot catch up"
            yield "the tool refuses the call", world._replace(broken=broken)
        elif takes_over and job.durable.session != empty:
            if job.written.session != empty:
                appended = job.appending(LogLines(session=empty))
                yield "the tool appends the empty session", world._replace(job=appended)
        elif not outcomes:
            yield f"the tool draws {run}", world._replace(job=drawn)
        else:
            same = job._replace(session=SessionLine(run, outcomes[0]))
            yield "the session catches up", world._replace(job=same)
            back = _going_back(world, job._replace(session=SessionLine(run, run, True)))
            yield f"the resent draw gives {run}, so the rollout goes back", back

    # -- the folder ----------------------------------------------------------------------------

    def _sync(self, world: TailWorld, job: TailProcess, *, is_damaged: bool) -> TailWorld:
        """Add the oldest unsynced line to the tail of each snapshot that its log continues."""
        line = job.unsynced[0]

        def extended(snapshot: TailSnapshot) -> TailSnapshot:
            has_ended = snapshot.is_damaged and TailGuard.PREFIX not in self._off
            if has_ended or not snapshot.is_live:
                return snapshot
            if is_damaged:
                return snapshot._replace(is_damaged=True)
            is_superseded = line.ledger and line.ledger.published > snapshot.number
            if is_superseded and TailGuard.SUPERSEDED not in self._off:
                return snapshot._replace(tail=NO_LINES, is_live=False)
            return snapshot._replace(tail=snapshot.tail.then(line))

        draft = job.draft and extended(job.draft)
        job = job._replace(durable=job.durable.then(line), unsynced=job.unsynced[1:], draft=draft)
        return world._replace(job=job, snapshots=tuple(map(extended, world.snapshots)))

    def _crashes(self, world: TailWorld) -> Iterator[Move]:
        snapshots = tuple(it._replace(is_live=False) for it in world.snapshots)
        crashed = world._replace(snapshots=snapshots, is_settled=False)
        yield "the job crashes, and restores", self._restore(crashed)
        if len(snapshots) > 1:
            older = snapshots[0]
            back = crashed._replace(snapshots=(older,))
            if world.is_settled and not older.is_damaged and any(older.tail):
                back = back._replace(broken="F14.2: an older snapshot gets a tail")
            yield "the job crashes, and goes back a snapshot", self._restore(back, may_lose=True)

    def _restore(self, world: TailWorld, *, may_lose: bool = False) -> TailWorld:
        """Begin a process. A crash before its first save stands for one during the restore."""
        if not world.snapshots:
            return world._replace(job=FIRST_PROCESS)
        snapshot = world.snapshots[-1]
        tail = snapshot.tail
        self.outcomes["restored with a tail" if any(tail) else "restored without one"] += 1
        lines = snapshot.before.then(tail)
        run, _, result, _ = lines.ledger or LedgerLine()
        expect = FRESH
        if lines.journal:
            expect = CONTINUATION if TailGuard.RECOVERED in self._off else RECOVERY
        if may_lose or snapshot.is_damaged:
            outcomes = (lines.journal or JournalLine(run)).outcomes
            received = min(world.received, len(outcomes))
            world = world._replace(received=received, sent=run, returned=world.returned and result)
        if TailGuard.OLD_LOG in self._off:
            world = world._replace(snapshots=_without_old_logs(world.snapshots))
        entry = LedgerLine(run if result else run + 1, expect, result)
        if not world.faults:  # Nothing will read the folder again, so saves make no difference.
            entry = entry._replace(published=1)
            world = world._replace(snapshots=(), saves=0)
        imported = lines._replace(ledger=None)
        session = lines.session or SessionLine()
        return world._replace(job=TailProcess(entry, lines.journal, session, imported))
