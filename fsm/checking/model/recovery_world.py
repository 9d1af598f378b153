"""The recovery model's state: what the trainer and three servers know of one rollout."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

AGENT, POLICY, TOOLS = "the agent server", "the policy server", "the resource server"
LOOP = (TOOLS, POLICY, TOOLS)  # the servers that the loop calls, in order
# The reasons why a run has no result. Only the first two mean that a server is unreachable.
NO_ANSWER, SERVER_AWAY = "no answer", "server_away"
BUSY, SERVER_LOST, REFUSED = "busy", "server_lost", "a refusal"
# Its agent server is unreachable and has no replica, so another agent takes the task.
STRANDED = "stranded"


class Guard(Enum):
    """The rules of specs/recover.md that a test can disable."""

    KEPT_REPLIES = "L4: a call that is made again gets the kept reply"
    CHAIN = "L5: a session is compared by its chain, not only by its revision"
    STALE_REFUSAL = "L6: neighbours refuse run n once they have heard of run n+1"
    PRESENT_RUN = "L6: only the ledger's present run is sealed"
    ONE_WRITER = "L6: a call that a given-up policy server may have is repeated by the next run"
    FORGETTING = "L7: a server that comes back forgets everything"


ALL_GUARDS = frozenset(Guard)

# A session's requests and responses, in order. Its length is the session's revision, and the tuple
# itself stands in for its digest, the chain.
History = tuple[tuple[int, int], ...]


class Call(NamedTuple):
    """One entry of a journal.

    Attributes:
        row: For a model call, the run number under which its capture row is stored.
        on: For a tool call, the session state that really produced the response. Only the checker
            knows it.
    """

    asked: int
    answer: int
    row: int = -1
    on: History = ()


Journal = tuple[Call, ...]


def history_of(journal: Journal) -> History:
    """Return the session state that this journal depends on."""
    calls = zip(LOOP, journal, strict=False)
    return tuple([(call.asked, call.answer) for callee, call in calls if callee == TOOLS])


class Run(NamedTuple):
    """A run on an agent server. `ended` is the reason if it has ended without a result."""

    number: int
    lineage: int
    recovering: bool
    journal: Journal = ()
    ended: str = ""

    @property
    def finished(self) -> bool:
        return len(self.journal) == len(LOOP)

    @property
    def callee(self) -> str | None:
        """The server that the run calls next, or None if it makes no more calls."""
        return None if self.ended or self.finished else LOOP[len(self.journal)]


class Snapshot(NamedTuple):
    lineage: int = -1
    journal: Journal = ()
    session: History = ()


NO_SNAPSHOT = Snapshot()


class Neighbour(NamedTuple):
    """A policy or resource server.

    Attributes:
        run: The last run that called it.
        kept: A policy server's cached response.
        spare: The snapshot that a resource server has read, or None before its first recall.
    """

    run: int = 0
    lineage: int = 0
    kept: Call | None = None
    session: History = ()
    spare: Snapshot | None = None


class World(NamedTuple):
    """The state of the controller's ledger and of the three servers.

    Attributes:
        state: The state in RECOVER.
        faults: How many faults may still happen. `whims` and `saves` count down likewise.
        number: The number of the ledger's current run, whose lineage is `lineage`.
        sent: Whether that run was sent to the agent server.
        why: Why that run returned no result.
        trained: The run number of each training row.
        spare: The snapshot that the agent server has read.
        away: The unreachable servers.
        waited: The unreachable servers because of which a run has already ended.
        given_up: Whether the run's agent server has been declared lost.
        zombie: The run on an agent server that was declared lost.
        zombie_is_back: Whether that server has rejoined the job.
        late_row: The run for which a policy server that was declared lost is still generating.
        rows: The run number of each write of a capture row.
        work: The generations and tool effects so far, or None once repeating any is justified.
    """

    state: str
    faults: int
    whims: int
    saves: int
    number: int = 0
    lineage: int = 0
    sent: bool = False
    why: str = ""
    start_overs: int = 0
    trained: tuple[int, ...] = ()
    dropped: bool = False
    run: Run | None = None
    spare: Snapshot = NO_SNAPSHOT
    policy: Neighbour = Neighbour()
    tools: Neighbour = Neighbour()
    away: frozenset[str] = frozenset()
    waited: frozenset[str] = frozenset()
    given_up: bool = False
    zombie: Run | None = None
    zombie_is_back: bool = False
    late_row: int | None = None
    rows: tuple[int, ...] = ()
    snapshot: Snapshot = NO_SNAPSHOT
    work: tuple[str, ...] | None = ()
    broken: str = ""

    def tidied(self) -> World:
        """Drop unreferenced capture rows, and run numbers that can no longer cause a refusal."""
        runs = [run for run in (self.run, self.zombie) if run]
        journals = [self.snapshot.journal, self.spare.journal, *(run.journal for run in runs)]
        calls = [self.policy.kept, *(call for journal in journals for call in journal)]
        named = {call.row for call in calls if call} | {run.number for run in runs if not run.ended}
        stale = self.zombie.number if self.zombie else self.number
        policy, tools = (
            at._replace(run=0) if 0 < at.run <= stale else at for at in (self.policy, self.tools)
        )
        rows = tuple([row for row in self.rows if row in named])
        late_row = self.late_row if self.late_row in named else None
        return self._replace(policy=policy, tools=tools, rows=rows, late_row=late_row)

    def whim(self) -> World:
        """Return the world with one of its allowed nondeterministic choices used up."""
        return self._replace(whims=self.whims - 1, work=None)

    def worked(self, server: str) -> World:
        """Return the world with one more generation or tool effect counted for `server`."""
        work = None if self.work is None else tuple(sorted([*self.work, server]))
        return self._replace(work=work)

    def captured(self, run: int) -> World:
        """Return the world with one more token row written under this run number."""
        return self._replace(rows=tuple(sorted([*self.rows, run])))


Move = tuple[str, World]
