"""Safeguards of sandboxes: their files, their isolation and their cleanup."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

SANDBOX, UNIT = "quiesce/sandboxes/backends", "tests/sandbox"
OF_FILES, OF_PUT = f"{UNIT}/test_files.py", f"{UNIT}/test_put.py"
OF_CLEANUP, SECURITY = f"{UNIT}/test_cleanup.py", "tests/security/test_sandboxes.py"

# List only tests that run without root, because a skipped test would let its mutant survive.
# fmt: off
ROWS = (
    Safeguard(f"{SANDBOX}/inside/shell.py", "len(data) + FRAME_BYTES", "len(data)",
              "P5: a record has room for the exit code",
              f"{UNIT}/test_shell.py::test_output_in_tiny_chunks_leaves_room_in_the_record_for_the_exit_code"),
    Safeguard(f"{SANDBOX}/inside/shell.py", "        replay_output(body)", "        status = 204",
              "P5: a recorded command does not run again",
              f"{UNIT}/test_shell.py::test_a_recorded_command_is_printed_and_not_run"),
    Safeguard(f"{SANDBOX}/inside/files.py", "is_fresh(status, now_ns) and now_ns", "0",
              "P8: a change within one tick of the clock is saved",
              f"{OF_FILES}::test_a_change_within_one_tick_of_the_clock_is_seen"),
    Safeguard(f"{SANDBOX}/inside/files.py", "status.st_nlink > 1 and not", "False and not",
              "P8: hard links stay one file",
              f"{OF_FILES}::test_unusual_files_are_restored_exactly[overlay]"),
    Safeguard(f"{SANDBOX}/workspace.py", "if size_bytes > self._max_bytes:", "if False:",
              "P8: no program fills the snapshots",
              f"{OF_FILES}::test_saves_fail_and_name_an_unsavable_file_until_it_is_removed[overlay]"),
    Safeguard("quiesce/sandboxes/backends/restore_plan.py", "elif _overwrote_needed_image(node, saved_node):", "elif False:",
              "P9: no program continues with a mix of two runs' files",
              f"{OF_PUT}::test_changing_an_image_file_that_the_saved_run_left_alone_is_a_mismatch[overlay]"),
    Safeguard(f"{SANDBOX}/workspace.py", "if differing or (value.image != self._sizes and not has_build):", "if False:",
              "P9: saved changes are not laid over another image",
              f"{OF_PUT}::test_a_state_of_another_image_or_release_is_refused[overlay]"),
    Safeguard(f"{SANDBOX}/bubblewrap.py", "place == HOME and number", "place == HOME",
              "P9: a workspace that is the home folder is restored",
              f"{OF_PUT}::test_the_workspace_is_put_back_wherever_it_is"),
    Safeguard(f"{SANDBOX}/overlay.py", "), env=bubblewrap.ENV", "), env={**os.environ, **bubblewrap.ENV}",
              "P11: the server's secrets stay outside",
              f"{SECURITY}::test_a_program_sees_nothing_of_the_server_or_of_other_sandboxes"),
    Safeguard(f"{SANDBOX}/bubblewrap.py", '"--unshare-all",', '"--unshare-all", "--share-net",',
              "P11: a program reaches no other server of the host",
              f"{SECURITY}::test_a_sandbox_reaches_only_the_gateway_and_the_allowed_ports_of_the_host"),
    Safeguard("quiesce/jobs/programs.py", " and is_environment(path)", "",
              "P48: a program does not bring its project",
              "tests/jobs/test_private_paths.py::test_a_program_sees_nothing_of_its_project[project]"),
    Safeguard("quiesce/sandboxes/program/command_line.py", "filled_script if index in scripts else filled", "filled",
              "P47: a task's text is not run by the shell of a command",
              "tests/unit/quiesce/sandboxes/program/test_shell_fields.py::test_a_field_is_data_in_a_programs_command"),
    Safeguard(f"{SANDBOX}/scratch.py", "fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)",
              "pass",
              "P12: cleanup never removes a running server's sandboxes",
              f"{OF_CLEANUP}::test_the_next_start_removes_a_dead_servers_sandboxes_and_no_others[overlay]"),
    Safeguard(f"{SANDBOX}/base.py", "            await self._remove_abandoned()", "            pass",
              "P12: a dead server's sandboxes are removed",
              f"{OF_CLEANUP}::test_the_next_start_removes_a_dead_servers_sandboxes_and_no_others[overlay]"),
    Safeguard(f"{SANDBOX}/base.py", "await shield(opening)", "await opening",
              "P12: a sandbox created by a cancelled start is removed",
              f"{OF_CLEANUP}::test_a_container_that_arrives_after_the_cancellation_is_removed"),
    Safeguard(f"{SANDBOX}/base.py", "if proc.key not in self._inits]", "if False]",
              "P26: files alone are not saved while a process is alive",
              f"{UNIT}/test_conformance.py::test_files_are_saved_only_while_no_process_is_alive"),
    Safeguard(f"{SANDBOX}/channel.py", "if pid not in alive:", "if False:",
              "P27: a restore that lacks a process fails",
              f"{UNIT}/test_channel.py::test_a_restore_that_lacks_a_process_fails"),
    Safeguard(f"{SANDBOX}/inside/events.py", "and path in created", "and False",
              "P28: a write through a deleted hard link is saved",
              f"{UNIT}/test_changes.py::test_a_write_through_a_since_deleted_hard_link_is_detected"),
)
# fmt: on
