"""Safeguards of the program server."""

from tests.mutants.safeguard import Safeguard

PROGRAM = "participants/gym/servers/program"
SAVING, RESTORING, SAVED, SERVER = (
    f"tests/unit/{PROGRAM}/test_{name}.py" for name in ("saving", "restoring", "saved", "server")
)
DOOR = "tests/security/test_door.py"

# fmt: off
ROWS = (
    Safeguard(f"{PROGRAM}/saver.py", "await gate.until(lambda: not gate.still)", "pass",
              "P1: no save point changes while a snapshot is written",
              f"{SAVING}::test_nothing_of_a_snapshot_moves_while_the_server_is_held"),
    Safeguard(f"{PROGRAM}/server.py", "if any(place != GATE", "if any(False",
              "P1: a save waits for the model's reply",
              f"{SAVING}::test_a_save_waits_for_the_model_and_keeps_its_reply"),
    Safeguard(f"{PROGRAM}/life.py", "await run.until_copied()  # P2", "pass  # P2",
              "P2: a program does not move while its files are copied",
              f"{SAVING}::test_a_reply_waits_for_the_copy_and_a_save_does_not"),
    Safeguard(f"{PROGRAM}/saver.py", "if run.journal.version == version:", "if True:",
              "P2: a copy during which a command ran is no save point",
              f"{SAVING}::test_a_copy_during_which_a_command_ran_is_made_again"),
    Safeguard(f"{PROGRAM}/runs.py", " and entry.committed", "",
              "P2: an error of the model is not replayed for ever",
              f"{SAVING}::test_an_error_of_the_model_is_not_saved_as_the_reply"),
    Safeguard(f"{PROGRAM}/saver.py", " and not self.conversations.working", "",
              "P3: no save point while a sub-agent edits files",
              f"{SAVING}::test_sub_agents_are_saved_when_all_of_them_wait"),
    Safeguard(f"{PROGRAM}/saver.py", " and not self.commands", "",
              "P3: no save point while a command runs",
              f"{SAVING}::test_there_is_no_save_point_while_a_command_runs"),
    Safeguard(f"{PROGRAM}/door.py", "asyncio.wait([task, gone], ", "asyncio.wait([task], ",
              "P4: a reply that nobody heard is no turn",
              f"{SAVING}::test_a_call_that_its_program_gave_up_is_no_turn"),
    Safeguard(f"{PROGRAM}/commands.py", "                if self._past.left:\n",
              "                return \"record\"\n                if False:\n",
              "P5: a replay runs no command that the saved run did not",
              f"{RESTORING}::test_without_handoff_it_starts_over"),
    Safeguard(f"{PROGRAM}/commands.py", "self._saver.replayable = False", "pass",
              "P5: commands typed into an open shell do not run twice",
              f"{RESTORING}::test_a_program_with_an_open_shell_is_never_replayed"),
    Safeguard(f"{PROGRAM}/past.py", " if entry.digest == key]", "]",
              "P6: another request gets no saved reply",
              f"{RESTORING}::test_a_replay_that_goes_another_way_is_handed_off"),
    Safeguard(f"{PROGRAM}/life.py", "seen = self._splices.applied(request)", "seen = request",
              "P7: the model sees the saved history",
              f"{RESTORING}::test_what_its_own_tools_did_again_is_taken_back_and_never_seen"),
    Safeguard(f"{PROGRAM}/past.py", "if talk.end(first) not in", "if False and 0 not in",
              "P7: a parent does not get its sub-agent's history",
              f"{RESTORING}::test_the_history_of_a_sub_agent_is_not_handed_to_its_parent"),
    Safeguard(f"{PROGRAM}/life.py", "await self._setting.sandbox.put(", "(",
              "P9: what a replay changed is taken back",
              f"{RESTORING}::test_what_its_own_tools_did_again_is_taken_back_and_never_seen"),
    Safeguard(f"{PROGRAM}/door.py", "if not known or ", "if ",
              "P10: a program reaches no admin route of the model server",
              f"{DOOR}::test_only_model_calls_pass"),
    Safeguard(f"{PROGRAM}/door.py", "if _FORWARDED.fullmatch(name) and ",
              "if name != \"host\" and ",
              "P10: a program cannot speak for another rollout",
              f"{DOOR}::test_a_program_cannot_speak_for_another_rollout"),
    Safeguard(f"{PROGRAM}/conversations.py", " if known else 0", " * 0 if known else 0",
              "P13: replies from another model are named",
              f"{SAVING}::test_replies_from_elsewhere_are_named"),
    Safeguard(f"{PROGRAM}/forgetting.py", "noted -= named | ", "noted -= ",
              "P14: a state that a snapshot names is kept",
              f"{SAVED}::test_a_state_is_forgotten_when_its_last_snapshot_is_pruned"),
    Safeguard(f"{PROGRAM}/server.py", "if life.outage:", "if False:",
              "P15: an outage of the model is no reward of 0",
              f"{SERVER}::test_an_end_that_is_not_the_agents_doing_gets_no_reward"),
)
# fmt: on
