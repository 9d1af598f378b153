"""Safeguards of sandboxes that agent loops use as tools."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SESSION = "quiesce/sandboxes/terminal/session.py"
FAILURES = "tests/sandbox/test_failures.py"
SERVICES = "tests/sandbox/test_services.py"
DROPPED = "tests/unit/quiesce/sandboxes/terminal/test_session.py::test_commands_that_cannot_be_verified_are_dropped"

# fmt: off
ROWS = (
    Safeguard("quiesce/sandboxes/terminal/shell_state.py", "if trial != state:", "if False:",
              "P40: a shell that a script does not recreate has no save point",
              "tests/unit/quiesce/sandboxes/terminal/test_shell_state.py::test_a_shell_whose_trial_differs_has_no_save_point"),
    Safeguard(SESSION, " or result != self.saved.load(command.result, ExecResult)", "",
              "H21: a command that is run again must end as before", f"{DROPPED}[output]"),
    Safeguard(SESSION, "if count == position + 1 and", "if False and",
              "H21: a re-execution must leave the same processes", f"{DROPPED}[processes]"),
    Safeguard("quiesce/sandboxes/terminal/downloads.py", "    if confirmed:", "    if True:",
              "P45: an agent that breaks its network keeps its reward",
              "tests/unit/quiesce/sandboxes/terminal/test_task_check.py::test_only_a_control_that_fails_alike_removes_the_reward"),
    Safeguard("quiesce/sandboxes/terminal/fallback.py", "container() if gaps[key] else None", "None",
              "P46: a task with a known gap leaves gVisor",
              "tests/unit/quiesce/sandboxes/terminal/test_task_check.py::test_a_finding_goes_before_a_known_gap"),
    Safeguard(SESSION, "if difference and not has_died:", "if difference:",
              "P32: a printed date does not earn another try after a crash",
              "tests/unit/quiesce/sandboxes/terminal/test_session.py::test_a_second_death_is_a_crash_even_if_earlier_outputs_differ"),
    Safeguard("quiesce/sandboxes/backends/engines.py", "if failure and monotonic() < until_s:", "if False:",
              "P33: siblings do not pull a missing image again",
              f"{FAILURES}::test_a_missing_image_is_pulled_once_for_all_rollouts"),
    Safeguard("quiesce/sandboxes/backends/engines.py", 'await run_program(self.path, "version")', "pass",
              "P34: a broken engine fails no task",
              f"{FAILURES}::test_no_image_is_blamed_for_an_engine_that_does_not_work"),
    Safeguard("quiesce/sandboxes/backends/proxies.py", 'elif "@" not in value:', "elif True:",
              "P35: a proxy's password stays on the host",
              f"{SERVICES}::test_a_sandbox_never_gets_the_password_of_a_proxy"),
    Safeguard("quiesce/sandboxes/backends/base.py", " and (state is None or workspace.writes_late)", "",
              "P36: an entry point does not run over restored files",
              f"{SERVICES}::test_services_do_not_start_over_restored_files"),
    Safeguard("quiesce/sandboxes/backends/base.py", "if self._shares_state:", "if False:",
              "P37: the main service is not saved without the others",
              f"{SERVICES}::test_a_sandbox_beside_other_services_is_neither_saved_nor_restored"),
    Safeguard("quiesce/sandboxes/terminal/compose.py", "if not (self._is_own(path) or", "if not (True or",
              "P37: a Compose file gets no path outside its task",
              "tests/unit/quiesce/sandboxes/terminal/test_compose.py::test_access_to_the_host_needs_the_users_consent"),
)
