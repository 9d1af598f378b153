"""Safeguards of garbage collection in a server with many runs."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

COLLECTOR = "quiesce/replay/collector.py"
OF_COLLECTOR = "tests/unit/quiesce/replay/test_collector.py"
FREED = f"{OF_COLLECTOR}::test_a_finished_run_is_freed_without_the_collector"
NEVER_END = f"{OF_COLLECTOR}::test_cycles_of_runs_that_never_end_do_not_pile_up"

# fmt: off
ROWS = (
    Safeguard(COLLECTOR, "gc_control.defer_collections(self)", "pass",
              "H19: turns alone cause no full garbage collection",
              f"{OF_COLLECTOR}::test_many_runs_that_only_take_turns_cause_no_full_collection"),
    Safeguard(COLLECTOR, "self._ended >= TURNOVER * live", "False",
              "H19: cycles of ended runs are collected",
              f"{OF_COLLECTOR}::test_cycles_of_ended_runs_do_not_pile_up"),
    Safeguard(COLLECTOR, "now.blocks > GROWTH", "0 > GROWTH",
              "H19: garbage of many small objects is collected", NEVER_END),
    Safeguard(COLLECTOR, "now.resident_bytes > GROWTH", "0 > GROWTH",
              "H19: garbage of a few large buffers is collected", NEVER_END),
    Safeguard(COLLECTOR, "trim(ctypes.c_size_t(0))", "pass",
              "H19: freed memory does not raise the limit", NEVER_END),
    Safeguard(COLLECTOR, " and not gc_control.deferred_by_others(self)", "",
              "H12: a collection that is due waits for the save",
              f"{OF_COLLECTOR}::test_a_due_collection_is_deferred_during_a_save_or_while_gc_is_disabled"),
    Safeguard("quiesce/servers/agent/runs.py", "self.scheduler.release()", "pass",
              "H20: a finished run is freed without the collector", FREED),
    Safeguard("quiesce/replay/patches/httpx_clients.py",
              "stream._response = SimpleNamespace()", "pass",
              "H20: a response is freed without the collector", FREED),
    Safeguard("storage/journal/journal.py", "untrack(entry, entry.outcome)", "pass",
              "H20: a turn adds no tracked object",
              f"{OF_COLLECTOR}::test_a_run_has_few_tracked_objects_and_a_turn_adds_none"),
)
# fmt: on
