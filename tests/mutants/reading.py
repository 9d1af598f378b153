"""Safeguards against inconsistent snapshots and against loading untrusted pickles."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

ROOT = "storage/base/root.py"
KEY = "storage/folder/key.py"
MERGE = "participants/gym/protocol/merge.py"
RESTORING = "participants/controller/restoring.py"
DATA_PLANE = "participants/data_plane/participant.py"
ACTOR = "participants/gym/client/actor.py"
OF_ACTOR = "tests/unit/participants/gym/client/test_actor.py"
OF_PICKLES = "tests/security/test_pickles.py"

# fmt: off
ROWS = (
    Safeguard(ROOT, "if names.order_of(snapshot) > newest", "if False",
              "F6.3: a current line with a missing record is refused, not shortened",
              "tests/unit/storage/folder/test_root_and_retention.py::test_a_root_that_lost_its_lineage_never_reuses_an_incarnation"),
    Safeguard(KEY, "if mode & 0o077:", "if False:",
              "F3.2: a key file that other users can read is refused",
              f"{OF_PICKLES}::test_a_key_comes_from_a_private_file_or_the_environment"),
    Safeguard("quiesce/query/inspection.py", "if not (verified or inspect is transfer_queue_part):", "if False:",
              "F3.2: an inspect plugin loads only verified files",
              f"{OF_PICKLES}::test_an_inspect_plugin_reads_only_verified_files"),

    Safeguard(MERGE, "    if problems:\n        raise ValueError(_format_problems(problems))", "",
              "F3.7: parts of a rollout that do not belong together are refused",
              "tests/unit/participants/controller/test_join.py::test_gym_part_reads_the_restore_facts_of_the_gym_participant"),
    Safeguard(RESTORING, "if rows_saved and lacking:", "if False:",
              "F3.7: a snapshot has the rows that it names",
              "tests/unit/participants/controller/test_controller.py::test_a_snapshot_that_lacks_a_referenced_row_is_refused"),
    Safeguard(DATA_PLANE, "filterfalse(train.__contains__,", "filterfalse(bool,",
              "S3: a snapshot that cannot be restored is not published",
              "tests/unit/participants/data_plane/test_participant.py::test_the_cut_is_refused_if_a_training_row_in_the_ledger_is_missing"),

    Safeguard(MERGE, "out |= dict.fromkeys(rollouts, code)", "pass",
              "S13: nothing is published that a restore would refuse as a contradiction",
              f"{OF_ACTOR}::test_a_last_call_that_no_policy_server_has_marks_its_rollout_for_recovery"),
    Safeguard(DATA_PLANE, "not capture.keys() >= set(rows)", "False",
              "S13: a rollout without all of its rows is left out",
              "tests/unit/participants/data_plane/test_participant.py::test_a_parked_rollout_without_one_of_its_rows_is_left_out"),
    Safeguard(ACTOR, "if refusal.code != wire.UNKNOWN_DELTA:", "if True:",
              "W20: a restarted server is sent the full state at once",
              "tests/http_faults/test_jobs.py::test_a_save_succeeds_when_a_server_dies_before_it_is_held"),
    Safeguard("quiesce/engine/failures.py", "in TRAINER_REASONS and not refused", "in TRAINER_REASONS",
              "S9: a server's disk never ends the trainer",
              "tests/unit/quiesce/engine/test_engine.py::test_a_servers_full_disk_never_ends_the_trainer"),
)
