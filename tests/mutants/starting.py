"""Safeguards that catch a wrong setup when the job starts."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

GYM = "participants/gym/participant.py"

# fmt: off
ROWS = (
    Safeguard(GYM, "await self._check_roots(restore)", "pass",
              "W41: a server with another root stops the start",
              "tests/unit/participants/gym/test_arguments.py"
              "::test_a_server_with_another_root_stops_the_start"),
    Safeguard(GYM, "if restore.fence == self._refused:", "if False:",
              "W41: a trainer with the wrong root does not disturb the right one",
              "tests/http_faults/test_jobs.py::test_a_second_controller_on_a_copy_of_the_root_is_refused"),
    Safeguard("fsm/running/restore_steps.py", 'check_choice("if_none", self.if_none, IfNone)',
              "pass", "R2: a misspelt choice does not start from nothing",
              "tests/unit/quiesce/engine/test_start.py"
              "::test_a_misspelt_restore_option_is_rejected_and_writes_nothing"),
)
