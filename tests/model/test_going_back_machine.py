"""Restores of older snapshots, in any order with saves, crashes and failures (R9, F6.7).

The oracle tracks each snapshot's parent itself. It never queries the store for the current line,
but checks which snapshot a new controller restores.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from quiesce.checks.memory import Fault
from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.fsm.ports.outcome import RestoreFailed, Saved, SnapshotRejected
from quiesce.storage.format.lineage import abandoned_snapshots
from tests.world import CONFIG, NAMES, FaultyEngineHarness

HOOK = st.sampled_from(["fence", "restore", "reconcile", "resume", "rollback"])
INSTANTS_S = (0.0, 0.3, 0.6, 0.9, 1.2, 1.5, 1.8, 2.1, 2.4, 2.7, 3.0, 4.5)  # Times into a restore.
EVERYBODY_FREE_S = CONFIG.lease_s + 70.0


class GoingBack(RuleBasedStateMachine):
    @initialize(seed=st.integers(0, 7))
    def begin(self, seed: int) -> None:
        self.loop = VirtualTimeLoop(seed)
        self.world = FaultyEngineHarness(CONFIG, latency_s=0.25)
        self.parents: dict[str, str | None] = {}
        self.head: str | None = None  # The snapshot that the next plain restore must choose.
        self.ids: set[str] = set()
        self.items = 0
        self.restored = False  # Saves are refused until this process has restored.

    def run(self, main: Coroutine[Any, Any, Any]) -> Any:
        return self.loop.run_until_complete(main)

    def line(self) -> list[str]:
        """Return the head and its ancestors, newest first."""
        found, snapshot = [], self.head
        while snapshot is not None:
            found.append(snapshot)
            snapshot = self.parents[snapshot]
        return found

    # -- what happens ----------------------------------------------------------------------------

    @rule(who=st.sampled_from(NAMES))
    def work(self, who: str) -> None:
        self.items += 1
        self.world.work(who, f"i{self.items}")

    @rule()
    def save(self) -> None:
        if not self.restored:
            self.restore()
        outcome = self.run(self.world.engine.save())
        assert isinstance(outcome, Saved)
        assert outcome.snapshot not in self.ids, "an id is used twice"
        self.ids.add(outcome.snapshot)
        self.parents[outcome.snapshot] = self.head
        self.head = outcome.snapshot
        self.parents = {k: v for k, v in self.parents.items() if k in self.world.disk.snapshots}
        self.parents = {k: v if v in self.parents else None for k, v in self.parents.items()}
        assert self.head in self.world.disk.snapshots

    @rule()
    def restore(self) -> None:
        found = self.run(self.world.engine.restore(if_none="start"))
        assert found.snapshot == self.head
        if self.head is not None:
            assert self.world.witness.items() == self.world.saved_items(self.head)
        self.restored = True

    @rule(number=st.integers(0, 7))
    def go_back(self, number: int) -> None:
        while len(self.parents) < 2:
            self.save()
        wanted = self.another(number)
        found = self.run(self.world.engine.restore(snapshot=wanted))
        assert found.snapshot == self.head_after(wanted)
        assert self.world.witness.items() == self.world.saved_items(wanted)

    @rule(number=st.integers(0, 7), who=st.sampled_from(NAMES), hook=HOOK)
    def go_back_and_fail(self, number: int, who: str, hook: str) -> None:
        """After a rollback, the state is unchanged and saves still work."""
        while len(self.parents) < 2:
            self.save()
        wanted = self.another(number)
        before = self.world.witness.items()
        self.world.stations[who].fault(hook, Fault.refuse())
        try:
            self.run(self.world.engine.restore(snapshot=wanted))
        except (RestoreFailed, SnapshotRejected):
            assert self.world.witness.items() == before
        else:  # The hook was never called, or a retry succeeded.
            self.head_after(wanted)
        for station in self.world.stations.values():
            station._faults.clear()

    @rule(number=st.integers(0, 7), seconds=st.sampled_from(INSTANTS_S))
    def go_back_and_be_cancelled(self, number: int, seconds: float) -> None:
        """Whenever it is cancelled, either all participants go back or none do, and saves work."""
        while len(self.parents) < 2:
            self.save()
        if not self.restored:
            self.restore()
        wanted, before = self.another(number), self.world.witness.items()
        task = self.loop.create_task(self.world.engine.restore(snapshot=wanted))
        self.run(asyncio.sleep(seconds))
        task.cancel()
        self.run(asyncio.wait({task}))
        trace = self.world.engine.last_trace
        assert trace is not None
        if trace.rows() and trace.rows()[-1].endswith(" resumed"):
            self.head_after(wanted)
        else:
            assert self.world.witness.items() == before
        self.save()

    @rule(number=st.integers(0, 7), seconds=st.sampled_from(INSTANTS_S))
    def go_back_and_die(self, number: int, seconds: float) -> None:
        """The next controller goes back if the choice was recorded or a participant was called."""
        while len(self.parents) < 2:
            self.save()
        wanted = self.another(number)
        cable = self.world.controller.cable
        told, recorded = len(cable.called), len(self.world.disk.records)
        task = self.loop.create_task(self.world.engine.restore(snapshot=wanted))
        self.run(asyncio.sleep(seconds))
        if len(cable.called) > told:
            self.head = wanted
        self.die()
        task.cancel()
        if len(cable.called) == told and len(self.world.disk.records) > recorded:
            self.head = wanted  # The choice counts once it is recorded, even before any call.

    @rule()
    def die(self) -> None:
        self.world.controller.die()
        self.world.new_controller()
        self.run(asyncio.sleep(EVERYBODY_FREE_S))
        self.restored = False

    @precondition(lambda self: self.restored)
    @rule()
    def restart_in_place(self) -> None:
        self.run(self.world.engine.close())
        self.restored = False

    # -- the oracle ------------------------------------------------------------------------------

    def head_after(self, wanted: str) -> str:
        self.head, self.restored = wanted, True
        return wanted

    def another(self, number: int) -> str:
        """Return a snapshot other than the newest of the current line."""
        there = sorted(self.parents.keys() - {self.head})
        return there[number % len(there)]

    def teardown(self) -> None:
        if not hasattr(self, "loop"):
            return
        self.die()
        if self.head is not None:
            self.restore()
            left = {
                entry.snapshot
                for entry in abandoned_snapshots(self.parents, self.world.disk.records)
            }
            assert left == self.parents.keys() - set(self.line())
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.run(asyncio.sleep(0))
        self.loop.close()


def test_going_back_in_any_order() -> None:
    run_state_machine_as_test(
        GoingBack,
        settings=settings(max_examples=settings.default.max_examples // 3, stateful_step_count=25),
    )
