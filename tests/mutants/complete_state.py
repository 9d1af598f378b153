"""Safeguards of sandboxes against a restore that differs from the saved run."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard
from tests.mutants.sandboxes import SANDBOX, UNIT

OF_PROCESSES, OF_SETUP = f"{UNIT}/test_processes.py", f"{UNIT}/test_setup.py"
OF_MOUNTS, OF_IMAGE = f"{UNIT}/test_mounts.py", f"{UNIT}/test_image.py"
OF_FILE_SYSTEM = f"{UNIT}/test_file_system.py"
COMMANDS = "quiesce/sandboxes/program/commands.py"

# fmt: off
ROWS = (
    Safeguard(f"{SANDBOX}/inside/commands.py", "prctl(PR_SET_CHILD_SUBREAPER, 1) == 0", "True",
              "P21: a process that detaches itself is noticed",
              f"{OF_PROCESSES}::test_a_restore_goes_back_to_before_a_process_was_left_running[setsid-overlay]"),
    Safeguard(f"{SANDBOX}/processes.py", "or _has_done_io(before, now):", ":",
              "P21: a helper that was used is not reset",
              f"{OF_PROCESSES}::test_a_helper_that_answers_on_a_pipe_is_reset_only_if_it_was_never_used"),
    Safeguard(f"{SANDBOX}/processes.py", "any(connected or not", "any(not",
              "P21: a server that has handled a request is not reset",
              f"{OF_PROCESSES}::test_a_setup_server_that_was_used_is_not_reset[overlay-tcp]"),
    Safeguard(f"{SANDBOX}/processes.py", "and setup.is_service(proc):", "and False:",
              "P21: a server that was killed is not revived",
              f"{OF_PROCESSES}::test_a_setup_server_that_was_killed_is_not_revived[killed]"),
    Safeguard(COMMANDS, "        _check_no_process_was_left(entries)\n", "",
              "P21: an older save point that lacks a process is not used",
              f"{OF_SETUP}::test_an_older_snapshot_that_recorded_a_process_left_running_starts_over"),
    Safeguard(f"{SANDBOX}/workspace.py", "written: Tree = {} if self._origin.from_image else saved.tree",
              "written: Tree = saved.tree; self._origin.from_image = False",
              "P22: the setup runs on the files that it first saw",
              f"{OF_SETUP}::test_a_setup_server_restarts_on_the_files_that_it_first_saw"),
    Safeguard(COMMANDS, "if self.in_setup and not self._live.is_set():", "if False:",
              "P22: a repeated setup is not recorded twice",
              f"{OF_SETUP}::test_a_setup_command_is_not_confused_with_an_identical_later_one"),
    Safeguard(f"{SANDBOX}/processes.py", "set(expected.env) - now.env", "set[str]()",
              "P22: a setup that gives other variables is a mismatch",
              f"{OF_SETUP}::test_a_random_setup_whose_processes_remember_it_starts_over[variable]"),
    Safeguard(f"{SANDBOX}/restore_plan.py", "is_read = self.running.has_services or", "is_read =",
              "P22: no service runs beside the files of another setup",
              f"{OF_SETUP}::test_a_random_setup_whose_processes_remember_it_starts_over[file]"),
    Safeguard(f"{SANDBOX}/workspace.py",
              "self._watched.items() ^ self._watched_after_setup.items()", "set[tuple[str, str]]()",
              "P23: no save point lacks a file",
              f"{OF_MOUNTS}::test_a_file_that_is_not_saved_prevents_save_points_until_it_is_gone[overlay]"),
    Safeguard(f"{SANDBOX}/inside/image.py", "(name, status.st_mode, _content(path, status))",
              "(name, status.st_mode)",
              "P24: an image with other contents is refused",
              f"{OF_IMAGE}::test_changed_contents_are_detected_regardless_of_size_and_time[overlay]"),
    Safeguard(f"{SANDBOX}/overlay.py", ".copy if copy_image else None", ".copy if False else None",
              "P25: the image's folders can be renamed",
              f"{OF_FILE_SYSTEM}::test_renaming_and_restoring_work_for_an_unprivileged_user"),
    Safeguard("quiesce/sandboxes/backends/overlay.py", "    _check_scratch(existing)\n", "",
              "P25: a scratch folder without user attributes is refused",
              f"{OF_FILE_SYSTEM}::test_an_unsupported_host_is_refused_with_the_cause[ramfs]"),
)
# fmt: on
