"""Safeguards of sandboxes that agent loops use as tools."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SESSION = "participants/terminal/session.py"
DROPPED = "tests/unit/participants/terminal/test_session.py::test_commands_that_cannot_be_verified_are_dropped"

# fmt: off
ROWS = (
    Safeguard(SESSION, " or result != self.saved.load(command.result, ExecResult)", "",
              "H21: a command that is run again must end as before", f"{DROPPED}[output]"),
    Safeguard(SESSION, "if count == position + 1 and", "if False and",
              "H21: a re-execution must leave the same processes", f"{DROPPED}[processes]"),
)
