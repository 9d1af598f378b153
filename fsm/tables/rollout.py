"""The ROLLOUT table: a rollout's life in the trainer, from its task to its end (specs/rollout.md).

Training steps, streams, evaluations, forks and `quiesce run` all follow this table. They differ
only in their `ErrorPolicy`, which picks the event of the step `decide`.
"""

from __future__ import annotations

from attrs import frozen

from quiesce.fsm.tables.recover import LOST
from quiesce.fsm.tables.save import FAILED, OK, end, line
from quiesce.fsm.tables.table import NO_DEADLINE, RUN, Rules, StateTable

OUTAGE = "outage"  # A sandbox or a server failed in a way that the agent may have seen.
MOVED = "moved"  # The history continues in another run.
BROKEN = "broken"  # The set-up needs a repair.
WITHDRAWN = "withdrawn"  # Its group was dropped, or a restore has replaced the run.
RETRY = "retry"
REPORT = "report"
GIVE_UP = "give_up"
EVENTS = (OK, FAILED, OUTAGE, LOST, MOVED, BROKEN, WITHDRAWN, RETRY, REPORT, GIVE_UP)
STEPS = (
    "send",
    "play",
    "score",
    "mask",
    "compare",
    "decide",
    "start_over",
    "report",
    "drop",
    "stop",
)

# fmt: off
ROLLOUT = StateTable("rollout", "queued", EVENTS, (
    #    state              step          next states
    line("queued",     RUN, "send",       ok="playing",  give_up="dropping", withdrawn="dropped"),
    line("playing",    RUN, "play",       ok="scoring",  failed="comparing", withdrawn="dropped",
                                          moved="queued", outage="masking",  lost="deciding",
                                          broken="stopping"),
    line("scoring",    RUN, "score",      ok="scored",   failed="comparing", lost="deciding"),
    line("masking",    RUN, "mask",       ok="masked",   failed="comparing"),
    line("comparing",  RUN, "compare",    ok="deciding", broken="stopping",  moved="queued"),
    line("deciding",   RUN, "decide",     retry="restarting", report="reporting",
                                          give_up="dropping", withdrawn="dropped"),
    line("restarting", RUN, "start_over", ok="queued"),
    line("reporting",  RUN, "report",     ok="reported", failed="dropping"),
    line("dropping",   RUN, "drop",       ok="dropped"),
    line("stopping",   RUN, "stop",       ok="stopped"),
    end("scored", EVENTS),
    end("reported", EVENTS),
    end("masked", EVENTS),
    end("dropped", EVENTS),
    end("stopped", EVENTS),
), dict.fromkeys(STEPS, NO_DEADLINE), Rules(spontaneous=frozenset({OK, GIVE_UP})))
# fmt: on

# The kinds of failure that the agent or its task causes. Sampling them again biases the results.
OWN_FAILURES = frozenset(
    {"agent_error", "timeout", "max_turns", "crash", "task_error", "bad_result"}
)
# These also end a run that no outage has touched, but say nothing about its sample.
RUN_FAILURES = OWN_FAILURES | {"uncaptured"}


@frozen
class ErrorPolicy:
    """What an entry point does with a rollout that has no result.

    Attributes:
        reported: The kinds of failure that are handed to the caller as outcomes, without a retry.
        last_resort: `REPORT` or `GIVE_UP`, for a rollout that has no retry left.
        compares: Whether other rollouts count as evidence of whose fault a failure is.
        stops: Whether the job stops if that evidence shows that every task fails alike.
        trusts_samples: Whether the agent's failure after a turn is always an outcome, and whether
            outages never are.
        waits_for_start: Whether outages are waited out even if nothing has worked yet.
    """

    reported: frozenset[str] = frozenset()
    last_resort: str = GIVE_UP
    compares: bool = False
    stops: bool = True
    waits_for_start: bool = True
    trusts_samples: bool = False

    def decide(self, kind: str, *, may_retry: bool) -> str:
        """Return the event that follows a failure of this kind."""
        if kind in self.reported:
            return REPORT
        return RETRY if may_retry else self.last_resort


# These are the values of `Job(on_error=...)`.
POLICIES = {
    "retry": ErrorPolicy(frozenset({"timeout", "max_turns"}), GIVE_UP, compares=True),
    "return": ErrorPolicy(OWN_FAILURES, REPORT, compares=True, trusts_samples=True),
}
