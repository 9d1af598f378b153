"""A split restore, which begins in one process and finishes in another (R8)."""

from __future__ import annotations

import asyncio
import contextlib
import pickle

import pytest

from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.fsm.ports.outcome import InvariantError, RestoreFailed, Saved
from quiesce.fsm.ports.participant import Elsewhere, Participant
from quiesce.fsm.ports.store import Fence, SavedSnapshot
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.storage.memory.store import MemoryDisk, MemoryStore
from quiesce.util.strict import BadInput
from tests.harness.engine import CONFIG
from tests.world import FaultyEngineHarness

LONG_S = 5 * CONFIG.lease_s


class Servers:
    """A Gym and a data plane that both processes reach, and a controller in the second process."""

    def __init__(self) -> None:
        self.disk = MemoryDisk()
        self.gym = MemoryParticipant("gym")
        self.data_plane = MemoryParticipant("data_plane", restore_step="load_data_plane")
        self.controller = MemoryParticipant(
            "controller", calls={"gym", "data_plane"}, restore_step="load_controller"
        )
        self.driver = self._engine(Elsewhere("controller", calls={"gym", "data_plane"}))
        self.actor = self.new_actor()

    def new_actor(self) -> SnapshotEngine:
        return self._engine(self.controller)

    def _engine(self, controller: Participant) -> SnapshotEngine:
        store = MemoryStore(self.disk)
        return SnapshotEngine(CONFIG, store, [self.gym, self.data_plane, controller])

    @property
    def everyone(self) -> list[MemoryParticipant]:
        return [self.gym, self.data_plane, self.controller]

    def held(self) -> list[str]:
        return [participant.name for participant in self.everyone if participant.is_held]


async def saved() -> tuple[Servers, str]:
    """Save one item in each participant, then add another. Return the servers and the snapshot."""
    servers = Servers()
    for participant in servers.everyone:
        participant.work("saved")
    outcome = await servers.actor.save()
    assert isinstance(outcome, Saved)
    await servers.actor.close()
    for participant in servers.everyone:
        participant.work("since")
    servers.actor = servers.new_actor()
    return servers, outcome.snapshot


def items(servers: Servers) -> list[list[str]]:
    return [participant.items for participant in servers.everyone]


RESTORED, LIVED_ON = [["saved"]] * 3, [["saved", "since"]] * 3


async def test_the_second_process_continues_the_restore_and_activates_it() -> None:
    servers, snapshot = await saved()
    token = await servers.driver.restore(until="gym_restored")
    assert servers.held() == ["gym", "data_plane"]
    assert items(servers) == LIVED_ON, "nothing is activated yet"
    restored = await servers.actor.restore(token)
    assert restored.snapshot == snapshot
    assert items(servers) == RESTORED
    assert servers.held() == []
    assert await servers.driver.let_go() == {}
    saves = await servers.actor.save()
    assert isinstance(saves, Saved)
    assert servers.actor.store.incarnation == token.fence.incarnation, "the same incarnation"


@pytest.mark.parametrize("by", ["pickle", "json"])
async def test_the_token_survives_serialization(by: str) -> None:
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    again = (
        pickle.loads(pickle.dumps(token))
        if by == "pickle"
        else RestoreToken.from_json(token.to_json())
    )
    assert again == token
    await servers.actor.restore(again)
    assert items(servers) == RESTORED


async def test_the_first_process_renews_while_the_second_starts() -> None:
    """The second process may take longer than a lease to start (R7)."""
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    await asyncio.sleep(LONG_S)
    assert servers.held() == ["gym", "data_plane"]
    await servers.actor.restore(token)
    assert items(servers) == RESTORED
    await asyncio.sleep(LONG_S)
    assert servers.held() == []
    assert items(servers) == RESTORED, "a first process that was not told does no harm"


async def test_the_token_works_until_the_lease_expires_if_the_first_process_dies() -> None:
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    await servers.driver.close()
    await asyncio.sleep(CONFIG.lease_s / 2)
    await servers.actor.restore(token)
    assert items(servers) == RESTORED


async def test_nothing_changes_if_no_process_takes_over() -> None:
    """The holds expire, the staged state is dropped, and the snapshot is untouched (R1)."""
    servers, snapshot = await saved()
    token = await servers.driver.restore(until="gym_restored")
    await servers.driver.let_go()
    await asyncio.sleep(2 * CONFIG.lease_s)
    assert servers.held() == []
    assert items(servers) == LIVED_ON
    with pytest.raises(RestoreFailed, match="hold"):
        await servers.actor.restore(token)
    assert items(servers) == LIVED_ON
    assert servers.held() == []
    await servers.actor.close()
    assert (await servers.new_actor().restore()).snapshot == snapshot
    assert items(servers) == RESTORED


async def test_the_first_process_stops_renewing_after_the_restore_timeout() -> None:
    servers, _ = await saved()
    await servers.driver.restore(until="gym_restored")
    await asyncio.sleep(CONFIG.restore_timeout_s + 2 * CONFIG.lease_s)
    assert servers.held() == []
    assert servers.driver.activity() is None


async def test_a_failure_in_the_second_process_rolls_back_all_participants() -> None:
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    servers.controller.fault("restore", Fault.refuse("no_such_loader"))
    with pytest.raises(RestoreFailed, match="no_such_loader"):
        await servers.actor.restore(token)
    assert items(servers) == LIVED_ON
    assert servers.held() == []


async def test_a_failure_in_the_first_process_gives_no_token() -> None:
    servers, _ = await saved()
    servers.gym.fault("restore", Fault.refuse("busy"))
    with pytest.raises(RestoreFailed, match="rolled back"):
        await servers.driver.restore(until="gym_restored")
    assert items(servers) == LIVED_ON
    assert servers.held() == []


async def test_only_one_process_can_finish_a_restore_with_a_token() -> None:
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    await servers.actor.restore(token)
    with pytest.raises(BlockingIOError, match="in use"):
        await servers.new_actor().restore(token)
    await servers.actor.close()
    with pytest.raises(ValueError, match="already finished"):
        await servers.new_actor().restore(token)
    assert items(servers) == RESTORED
    assert servers.held() == []


# The advice that a third process gets, and the times at which the second one dies, given that each
# response takes one second.
CALL = r"call restore\(\) without the token, which is used up"
BEFORE_ACTIVATION_S, DURING_ACTIVATION_S = [0.0, 1.5, 3.0, 4.5, 6.0, 7.0], [7.5, 8.5, 9.5, 10.5]


async def second_dies(
    after_s: float, pause_s: float = 0.0
) -> tuple[FaultyEngineHarness, RestoreToken]:
    servers = FaultyEngineHarness(latency_s=1.0)
    for name in servers.stations:
        servers.work(name, "saved")
    assert isinstance(await servers.engine.save(), Saved)
    for name in servers.stations:
        servers.work(name, "since")
    first = servers.controller
    token = await first.engine.restore(until="gym_restored")
    first.die()
    second = servers.new_controller()

    async def restore():
        with contextlib.suppress(RestoreFailed):  # It fails once its process has died.
            await second.engine.restore(token)

    going_on = asyncio.create_task(restore())
    await asyncio.sleep(after_s)
    assert not going_on.done()
    second.die()
    await asyncio.sleep(pause_s)
    servers.new_controller()
    return servers, token


def all_restored(servers: FaultyEngineHarness) -> bool:
    restored = all(station.items == ["saved"] for station in servers.stations.values())
    return restored and servers.held() == [] and servers.witness.broken == []


@pytest.mark.parametrize("after_s", BEFORE_ACTIVATION_S)
async def test_a_token_outlives_a_second_process_that_activated_nothing(after_s: float) -> None:
    servers, token = await second_dies(after_s)
    assert (await servers.engine.restore(token)).snapshot == token.snapshot
    assert all_restored(servers)


@pytest.mark.parametrize("after_s", DURING_ACTIVATION_S)
async def test_a_token_is_refused_with_advice_once_activation_has_begun(after_s: float) -> None:
    servers, token = await second_dies(after_s)
    with pytest.raises(ValueError, match=f"already finished.*{CALL}"):
        await servers.engine.restore(token)
    assert (await servers.engine.restore()).snapshot == token.snapshot
    assert all_restored(servers)


@pytest.mark.parametrize("after_s", BEFORE_ACTIVATION_S)
async def test_a_token_is_refused_with_advice_once_its_holds_have_expired(after_s: float) -> None:
    servers, token = await second_dies(after_s, pause_s=2 * CONFIG.lease_s)
    with pytest.raises(RestoreFailed, match=f"rolled back.*{CALL}"):
        await servers.engine.restore(token)
    assert (await servers.engine.restore()).snapshot == token.snapshot
    assert all_restored(servers)


async def test_an_unconfirmed_rollback_names_the_servers_and_says_to_drop_the_token() -> None:
    """The error names the servers to restart, and says that the next restore needs no token."""
    servers, token = await second_dies(3.0)
    gym = servers.stations["gym"]
    gym.fault("renew", *[Fault.refuse("away")] * 9)
    gym.fault("rollback", *[Fault.refuse("away")] * CONFIG.resume_attempts)
    with pytest.raises(RestoreFailed, match=f"not confirmed by gym.*Restart.*{CALL}"):
        await servers.engine.restore(token)
    servers.crash("gym")  # A new server takes its place.
    assert (await servers.engine.restore()).snapshot == token.snapshot
    assert all_restored(servers)


async def test_a_controller_that_starts_in_between_invalidates_the_token() -> None:
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    other = servers.new_actor()
    await other.restore()
    await other.close()
    with pytest.raises(ValueError, match=f"start 3 has opened the root.*{CALL}"):
        await servers.actor.restore(token)
    assert items(servers) == RESTORED
    assert servers.held() == []


async def test_the_first_process_may_restart_the_restore_but_not_save() -> None:
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    with pytest.raises(ValueError, match="another process"):
        await servers.driver.save()
    again = await servers.driver.restore(until="gym_restored")
    assert again.fence > token.fence
    await servers.actor.restore(again)
    assert items(servers) == RESTORED


async def test_a_cancelled_take_over_does_not_leave_the_root_locked() -> None:
    """The store's operation continues after its caller has been cancelled (F6)."""

    class Slow(MemoryStore):
        async def take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
            await asyncio.sleep(5)
            return await super().take_over(fence, snapshot)

    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    parts = [servers.gym, servers.data_plane, servers.controller]
    slow = SnapshotEngine(CONFIG, Slow(servers.disk), parts)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await slow.restore(token)
    await slow.close()
    await servers.actor.restore(token)
    assert items(servers) == RESTORED


async def test_holds_expire_if_the_first_half_is_cancelled() -> None:
    """No caller has the token, so the holds end with their leases, not at the restore deadline."""

    class Slow(MemoryStore):
        async def close(self) -> None:
            await asyncio.sleep(5)
            await super().close()

    servers, _ = await saved()
    parts = [servers.gym, servers.data_plane, Elsewhere("controller")]
    slow = SnapshotEngine(CONFIG, Slow(servers.disk), parts)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await slow.restore(until="gym_restored")
    assert servers.held() == ["gym", "data_plane"]
    await asyncio.sleep(2 * CONFIG.lease_s)
    assert servers.held() == []
    assert items(servers) == LIVED_ON


async def test_holds_expire_if_the_first_half_raises(monkeypatch):
    servers, _ = await saved()
    monkeypatch.setattr(servers.driver.observer, "ended", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        await servers.driver.restore(until="gym_restored")
    await asyncio.sleep(2 * CONFIG.lease_s)
    assert servers.held() == []
    assert items(servers) == LIVED_ON


async def test_a_start_without_a_snapshot_can_be_split_too() -> None:
    servers = Servers()
    token = await servers.driver.restore(until="gym_restored", if_none="start")
    assert token.snapshot is None
    assert (await servers.actor.restore(token)).snapshot is None
    assert servers.held() == []
    assert isinstance(await servers.actor.save(), Saved)


async def test_an_engine_with_different_participants_is_refused_and_the_token_stays_valid() -> None:
    servers, _ = await saved()
    token = await servers.driver.restore(until="gym_restored")
    other = SnapshotEngine(CONFIG, MemoryStore(servers.disk), [servers.gym])
    with pytest.raises(ValueError, match="the same ones"):
        await other.restore(token)
    await servers.actor.restore(token)
    assert items(servers) == RESTORED


async def test_a_stand_in_cannot_save() -> None:
    engine = SnapshotEngine(CONFIG, MemoryStore(), [Elsewhere("controller")])
    with pytest.raises(InvariantError, match="in another process"):
        await engine.save()


def test_a_damaged_token_is_refused_and_the_missing_key_is_named() -> None:
    with pytest.raises(BadInput, match="fence"):
        RestoreToken.from_json('{"schema_version": 1}')
