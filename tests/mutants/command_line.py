"""Safeguards of the command line: it reports the right process, and deletes nothing on a guess."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

OF_STATUS = "tests/unit/quiesce/cli/test_status.py"

# fmt: off
ROWS = (
    Safeguard("quiesce/monitoring/watch.py", "is not None and self._has_root:", "is not None:",
              "F6.1: a trainer that is refused the root does not overwrite its status",
              f"{OF_STATUS}::test_a_refused_trainer_leaves_the_status_alone"),
    Safeguard("quiesce/monitoring/watch.py", 'started_ticks != status["started_ticks"]', "False",
              "F6.1: a process that reuses the writer's pid is not named as the writer",
              f"{OF_STATUS}::test_a_reused_pid_is_not_the_trainer"),
    Safeguard("quiesce/cli/command.py", "if extra:", "if False:",
              "F4.5: a misspelt --dry-run deletes nothing",
              "tests/unit/quiesce/cli/test_parsing.py::test_a_mistyped_prune_command_deletes_nothing"),
)
# fmt: on
