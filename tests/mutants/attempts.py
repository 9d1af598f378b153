"""Safeguards of a save overall: when it starts, its order, and what it accepts (specs/save.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

ENGINE = "fsm/running/engine.py"
OPERATION = "fsm/running/operation.py"
HEAP = "fsm/running/gc_control.py"
STRICT = "quiesce/util/strict.py"
OF_ENGINE = "tests/model/test_engine.py"
OF_EMBEDDING = "tests/unit/quiesce/engine/test_engine.py"
OF_HEAP = "tests/unit/fsm/running/test_gc_control.py"
OF_STRICT = "tests/unit/quiesce/util/test_strict.py"

# fmt: off
ROWS = (
    Safeguard(OPERATION, "for rank in self.ranks:", "for rank in reversed(self.ranks):",
              "S5: callers stop before their callees",
              f"{OF_ENGINE}::test_callers_pause_first_and_callees_resume_first"),
    Safeguard(ENGINE, "if self._context.held_off:", "if False:",
              "S7: a save is skipped before any participant is paused",
              f"{OF_ENGINE}::test_a_skipped_save_calls_no_participant"),
    Safeguard(ENGINE, 'async with self._lock.take("exclusive"):', "if True:",
              "S8: no other save runs inside `exclusive`",
              f"{OF_EMBEDDING}::test_exclusive_takes_a_snapshot_with_the_anchor_set_in_its_body"),
    Safeguard(ENGINE, "else SAVE_RELEASE_AT_CUT", "else SAVE",
              "S10: releasing at the cut resumes rollouts before the seal",
              f"{OF_ENGINE}::test_release_at_cut_releases_the_participants_before_sealing"),
    Safeguard(STRICT, "(data)) == value and", "(data)) and",
              "S12: a value that JSON would change is refused",
              f"{OF_STRICT}::test_a_value_that_cannot_round_trip_is_refused_with_its_key_path"),
    Safeguard(HEAP, "_NEVER if _deferring else full", "full",
              "H12: no full garbage collection runs during a save",
              f"{OF_HEAP}::test_full_collections_are_deferred_from_the_preflight_of_a_save"),
)
# fmt: on
