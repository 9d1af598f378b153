"""The RECOVER table: what happens to one run when a server is lost (specs/recover.md).

A restore replaces the whole job. When one server is lost, only the runs that used it end without a
result, and each of them goes through this table. The job continues, and no rollout is held.
"""

from __future__ import annotations

from quiesce.fsm.tables.save import FAILED, OK, end, line
from quiesce.fsm.tables.table import NO_DEADLINE, RUN, STAY, Rules, StateTable

LOST = "lost"  # a server no longer has what the run needs, or is declared lost
SILENT = "silent"  # the run was sent to its agent server several times, without a result
AWAY = "away"  # its agent server is unreachable, and no other can replace it yet
EVENTS = (OK, FAILED, LOST, SILENT, AWAY)
STEPS = ("play", "recall", "move", "start_over")

# `away` never leads towards `starting_over`, however long the outage lasts (L1).
# fmt: off
RECOVER = StateTable("recover", "playing", EVENTS, (
    #    state            rollouts  step          ok                else
    line("playing",       RUN,      "play",       ok="over",        failed="starting_over",
                                                  lost="broken",    silent="unheard"),
    line("unheard",       RUN,      "recall",     ok="asking",      failed="starting_over",
                                                  lost="moving",    away="playing"),
    # The server responds, but it may only just have come back, so the run is sent again.
    line("asking",        RUN,      "play",       ok="over",        failed="starting_over",
                                                  lost="broken",    silent="unheard_again"),
    line("unheard_again", RUN,      "recall",     ok="starting_over", failed="starting_over",
                                                  lost="moving",    away="playing"),
    line("broken",        RUN,      "recall",     ok="moving",      failed="starting_over",
                                                  lost="moving",    away=STAY),
    line("moving",        RUN,      "move",       ok="recovered"),
    line("starting_over", RUN,      "start_over", ok="started_over"),
    end("over", EVENTS),
    end("recovered", EVENTS),
    end("started_over", EVENTS),
), dict.fromkeys(STEPS, NO_DEADLINE), Rules(spontaneous=frozenset({OK, FAILED})))
# fmt: on
