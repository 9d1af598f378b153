"""Fails each message from the engine to each Gym server in every way, in virtual time. In every
case, all surviving servers are running again at the end (S1, S6)."""

from __future__ import annotations

from typing import Any

import pytest

from quiesce.checks.virtual_time import run
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Aborted, Restored, RestoreFailed, Saved
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.tables import hold
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import wire
from quiesce.storage.memory.store import MemoryDisk, MemoryStore
from tests.gym_support import actor_of, continuation, five_servers
from tests.scripted_gym import Fault, ScriptedGym

NAMES = ("p0", "p1", "a0", "a1", "tools")
FAULTS = {  # The ways in which a message fails. The client's own retry may or may not recover.
    "refuse": Fault("", "refuse"),
    "late": Fault("", "late"),
    "lose": Fault("", "lose", times=3),
    "crash": Fault("", "crash"),
}


def engine_of(gym: ScriptedGym, disk: MemoryDisk, **config: Any) -> SnapshotEngine:
    """Return the engine of a new controller. The previous one died without closing anything."""
    disk.holder = None
    return SnapshotEngine(EngineConfig(**config), MemoryStore(disk), [Gym([actor_of(gym)])])


def with_a_rollout(gym: ScriptedGym) -> ScriptedGym:
    gym["a0"].part.report = wire.Report("", continuations=(continuation("p7_g2", tools=3),))
    gym["tools"].part.report = wire.Report("", revisions={"p7_g2": 3})
    return gym


def break_it(gym: ScriptedGym, name: str, operation: str, what: str) -> None:
    fault = FAULTS[what]
    gym[name].faults.append(Fault(operation, fault.what, times=fault.times))


def all_run(gym: ScriptedGym) -> bool:
    return all(server.phase == hold.OPEN for server in gym if server.alive)


def test_save_and_restore_work_without_faults() -> None:
    async def main() -> None:
        gym, disk = with_a_rollout(five_servers()), MemoryDisk()
        outcome = await engine_of(gym, disk).save()
        assert isinstance(outcome, Saved), outcome
        assert outcome.unreleased == {}
        assert outcome.facts["gym"]["continuations"] == 1
        assert "_rows" not in outcome.facts["gym"]
        assert all_run(gym)

        restored = await engine_of(gym, disk).restore()
        assert isinstance(restored, Restored)
        assert restored.snapshot == outcome.snapshot
        assert {server.activations for server in gym} == {1}
        assert all_run(gym)

    run(main())


@pytest.mark.sampled(12)
@pytest.mark.parametrize("what", FAULTS)
@pytest.mark.parametrize("operation", ["prepare", "drain", "commit"])
@pytest.mark.parametrize("name", NAMES)
def test_a_failure_before_publish_aborts_and_releases_all_servers(
    name: str, operation: str, what: str
) -> None:
    async def main() -> None:
        gym, disk = with_a_rollout(five_servers()), MemoryDisk()
        engine = engine_of(gym, disk)
        break_it(gym, name, operation, what)
        outcome = await engine.save()
        assert isinstance(outcome, Aborted), outcome
        assert name in outcome.cause.detail
        assert disk.snapshots == {}
        assert disk.drafts == {}
        assert all_run(gym)
        silent = frozenset({name}) if what == "crash" else frozenset()
        assert outcome.unreleased.get("gym", frozenset()) == silent

        gym[name].go_on.set()  # The delayed message finally arrives, and must change nothing.
        if what == "crash":
            gym[name].restart()
        again = await engine.save()
        assert isinstance(again, Saved), again
        assert all_run(gym)

    run(main(), seed=1)


@pytest.mark.parametrize("operation", ["drain", "commit", "resume"])
@pytest.mark.parametrize("name", NAMES)
def test_an_expired_lease_aborts_a_save_only_before_the_cut(name: str, operation: str) -> None:
    async def main() -> None:
        gym = with_a_rollout(five_servers())
        gym[name].faults.append(Fault(operation, "lapse"))
        outcome = await engine_of(gym, MemoryDisk()).save()
        # After the cut the parts describe one instant: the snapshot is good (S4).
        assert isinstance(outcome, Saved if operation == "resume" else Aborted), outcome
        assert outcome.unreleased == {}
        assert all_run(gym)

    run(main(), seed=2)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("what", FAULTS)
@pytest.mark.parametrize("name", NAMES)
def test_a_failed_release_after_publish_still_counts_as_saved(name: str, what: str) -> None:
    async def main() -> None:
        gym = with_a_rollout(five_servers())
        break_it(gym, name, "resume", what)
        outcome = await engine_of(gym, MemoryDisk()).save()
        assert isinstance(outcome, Saved), outcome
        assert all_run(gym)
        silent = frozenset({name}) if what == "crash" else frozenset()
        assert outcome.unreleased.get("gym", frozenset()) == silent

    run(main(), seed=3)


@pytest.mark.sampled(12)
@pytest.mark.parametrize("what", FAULTS)
@pytest.mark.parametrize("operation", ["fence", "drain", "restore"])
@pytest.mark.parametrize("name", NAMES)
def test_a_restore_that_fails_activates_nothing(name: str, operation: str, what: str) -> None:
    async def main() -> None:
        gym, disk = with_a_rollout(five_servers()), MemoryDisk()
        assert isinstance(await engine_of(gym, disk).save(), Saved)
        before = {folder: dict(files) for folder, files in disk.snapshots.items()}

        break_it(gym, name, operation, what)
        with pytest.raises(RestoreFailed):
            await engine_of(gym, disk).restore()
        assert {server.activations for server in gym} == {0}
        assert all_run(gym)
        assert disk.snapshots == before

        gym[name].go_on.set()
        if what == "crash":
            gym[name].restart()
        await engine_of(gym, disk).restore()
        assert {server.activations for server in gym} == {1}
        assert all_run(gym)

    run(main(), seed=4)


def test_a_straggler_does_not_prevent_the_snapshot() -> None:
    async def main() -> None:
        gym = five_servers()
        gym["a0"].part.moving = ("p7_g2",)
        outcome = await engine_of(gym, MemoryDisk(), prepare_timeout_s=5).save()
        assert isinstance(outcome, Saved)
        assert "give_up" in gym["a0"].part.did
        assert all_run(gym)

    run(main())


def test_a_straggler_that_may_not_be_left_out_is_named_in_the_outcome() -> None:
    async def main() -> None:
        gym = five_servers()
        gym["a0"].part.moving = ("p7_g2",)
        options = {"prepare_timeout_s": 5, "straggler": "abort"}
        outcome = await engine_of(gym, MemoryDisk(), **options).save()
        assert isinstance(outcome, Aborted)
        assert outcome.cause.code == "not_parked"
        assert "p7_g2" in outcome.cause.detail
        assert all_run(gym)

    run(main())


def test_a_start_without_a_snapshot_activates_every_server() -> None:
    async def main() -> None:
        gym = five_servers()
        restored = await engine_of(gym, MemoryDisk()).restore(if_none="start")
        assert restored.snapshot is None
        assert {server.activations for server in gym} == {1}
        assert all_run(gym)

    run(main())
