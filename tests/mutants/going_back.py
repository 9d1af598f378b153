"""Safeguards of going back to an older snapshot: what is durable when, and leftover state (R9)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

RESTORE = "fsm/running/restore_steps.py"
STORE = "storage/base/store.py"
ROOT = "storage/base/root.py"
PLANE = "participants/data_plane/participant.py"
CONTROLLER = "participants/controller/controller.py"
AGENT = "quiesce/servers/runs/server.py"
STORY = "tests/scenarios/test_scenarios.py::test_story"
TESTS = "tests/unit/quiesce/engine/test_going_back.py"
OF_ORDER = "tests/model/test_engine_order.py"
OF_GYM = "tests/unit/quiesce/servers/test_going_back.py"
OF_CONTROLLER = "tests/unit/participants/controller/test_controller.py"
ASKED_BEFORE = "test_an_operation_requested_before_a_restore_has_no_effect_after_it"

# fmt: off
ROWS = (
    Safeguard("quiesce/replay/callers.py", "(run.cancelled or not run.over)", "not run.over",
              "R4: a cancelled loop cannot change a restored session",
              "tests/unit/quiesce/replay/patches/test_cancelled_runs.py"
              "::test_a_cancelled_run_reaches_no_server"),
    Safeguard(RESTORE, "chosen = self.snapshot if self.options.wanted.chosen else None",
              "chosen = None",
              "R9: the choice of snapshot is durable before any participant is contacted",
              f"{STORY}[going_back_dies_half_way]"),
    Safeguard(RESTORE, "await self.engine_context.store.withdraw()", "pass",
              "R9: a choice that is rolled back is withdrawn",
              f"{TESTS}::test_a_rolled_back_restore_withdraws_the_selection"),
    Safeguard(STORE, "if before.lineage_recorded:", "if False:",
              "R9: saves continue after a rollback",
              f"{TESTS}::test_a_rolled_back_restore_withdraws_the_selection"),
    Safeguard(STORE, "elif before.chosen or recorded:", "elif False:",
              "R9: the next restore ignores a withdrawn choice",
              f"{TESTS}::test_a_new_process_cannot_save_after_its_restore_was_rolled_back"),
    Safeguard(STORE, "newest == self._last_publish", "False",
              "F6.7: a rollback leaves no published snapshot behind",
              f"{OF_ORDER}::test_a_rollback_keeps_an_unresolved_snapshot_only_if_it_was_already_renamed"),
    Safeguard(STORE, "if self._sequence:\n", "if False:\n",
              "R3: a restore has an incarnation of its own",
              f"{TESTS}::test_a_draft_of_the_abandoned_line_cannot_be_published_later"),
    Safeguard(ROOT, "if newest > self.incarnation:", "if False:",
              "F6.7: a superseded controller starts no restore",
              f"{TESTS}::test_a_controller_that_lost_its_root_cannot_begin_a_restore"),
    Safeguard("storage/format/lineage.py", "if entry.on_purpose][keep_latest:]", "if entry.on_purpose]",
              "F4.4: the newest abandoned snapshots are retained",
              f"{TESTS}::test_abandoned_snapshots_are_pruned_separately"),
    Safeguard(PLANE, "if present := len(listing):", "if False:",
              "R9: rows of the abandoned line are set aside",
              f"{TESTS}::test_rows_of_the_abandoned_line_do_not_reach_the_new_line"),
    Safeguard(PLANE, "await self._put(restore, *batch)", "pass",
              "R9: a rollback restores the rows that were set aside",
              f"{TESTS}::test_a_rollback_puts_back_the_rows_that_the_restore_set_aside"),
    Safeguard(CONTROLLER, "self.incarnation, self._replaced = self._replaced, None", "pass",
              "R9: the earlier runs continue after a rollback",
              f"{TESTS}::test_the_controller_gets_its_incarnation_back_when_a_restore_is_rolled_back"),
    Safeguard(CONTROLLER, "yield permit if incarnation == self.incarnation else None", "yield permit",
              "R3: a change requested before a restore has no effect after it",
              f"{OF_CONTROLLER}::{ASKED_BEFORE}[claim]"),
    Safeguard(CONTROLLER, "async with self.barrier.cut():", "if True:",
              "R3: a change in flight completes on the state that it started with",
              f"{OF_CONTROLLER}::{ASKED_BEFORE}[draw]"),
    Safeguard(AGENT, "if message.incarnation >= self._oldest_incarnation:", "if True:",
              "R9: an ACK from the abandoned line drops no result",
              f"{OF_GYM}::test_an_ack_from_the_abandoned_line_does_not_drop_a_result"),
)
# fmt: on
