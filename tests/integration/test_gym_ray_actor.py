"""The coordinator as a real Ray actor, against scripted servers over real sockets."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from typing import Any

import pytest

from quiesce import AsyncBarrier
from quiesce.controller import ListLoader, MemoryDataPlane, RlController
from quiesce.fsm.ports.outcome import NotReleased, Refused, Unavailable
from quiesce.fsm.tables import hold
from quiesce.participants.gym.client.actor import start_actor
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.participant import Gym
from quiesce.participants.gym.protocol import wire
from tests.gym_support import (
    FENCE,
    Draft,
    Operation,
    Snapshot,
    attempt_of,
    continuation,
    five_servers,
    restore_of,
    run,
    until,
)
from tests.integration.http_support import serving
from tests.scripted_gym import RUN_TOKEN, TOKEN, Fault, ScriptedGym

Served = tuple[ScriptedGym, list[GymServer]]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("default"),
    pytest.mark.xdist_group("ray"),
]


@pytest.fixture(scope="module")
def ray() -> Iterator[Any]:
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    import ray

    ray.init(num_cpus=12, include_dashboard=False, log_to_driver=False)
    yield ray
    ray.shutdown()


@pytest.fixture
def gym() -> Iterator[Served]:
    scripted = five_servers()
    with serving({server.name: server.app for server in scripted}) as urls:
        yield (
            scripted,
            [GymServer(server.kind, server.name, urls[server.name]) for server in scripted.servers],
        )


def test_a_save_and_a_restore_through_handles(ray: Any, gym: Served) -> None:
    scripted, servers = gym
    scripted["a0"].part.report = wire.Report(
        "",
        continuations=(continuation("p7_g2", tools=3),),
    )
    scripted["tools"].part.report = wire.Report("", revisions={"p7_g2": 3})
    handle = start_actor(servers, TOKEN, run_token=RUN_TOKEN)
    participant, draft = Gym([handle]), Draft()

    async def main() -> None:
        assert (await participant.describe())["a0"]["kind"] == "agent"
        attempt = attempt_of(Operation(left_s=30.0), draft)
        await participant.prepare(attempt)
        await participant.drain(attempt)
        facts = await participant.commit(attempt)
        assert facts["continuations"] == 1
        await participant.renew(attempt)
        await participant.resume(attempt)
        assert {server.phase for server in scripted} == {hold.OPEN}

        operation = Operation(fence=type(FENCE)("root", 4, 1), left_s=30.0)
        restore = restore_of(operation, Snapshot(tuple(draft.files)))
        await participant.fence(restore)
        facts = await participant.restore(restore)
        assert list(facts["_continuations"]) == ["p7_g2"]
        operation.facts |= {"gym": facts, "controller": {"discard": ["p7_g2"]}}
        await participant.reconcile(restore)
        await participant.resume(restore)
        assert {server.activations for server in scripted} == {1}

    run(main)
    ray.kill(handle)


def test_refusals_keep_their_type_and_details_across_ray(ray: Any, gym: Served) -> None:
    scripted, servers = gym
    handle = start_actor(servers, TOKEN, run_token=RUN_TOKEN)
    participant = Gym([handle])

    async def main() -> None:
        attempt = attempt_of(Operation(left_s=30.0))
        scripted["a0"].faults.append(Fault("prepare", "refuse", code=wire.BUSY))
        with pytest.raises(Refused, match="a0") as caught:
            await participant.prepare(attempt)
        assert type(caught.value) is Refused
        assert caught.value.code == wire.BUSY
        scripted["p0"].faults.append(Fault("resume", "refuse"))
        with pytest.raises(NotReleased) as silent:
            await participant.resume(attempt)
        assert silent.value.names == {"p0"}
        await participant.resume(attempt)

    run(main)
    ray.kill(handle)


def test_a_rollout_runs_through_a_handle(ray: Any, gym: Served) -> None:
    _, servers = gym
    handle = start_actor(servers, TOKEN, run_token=RUN_TOKEN)
    request = wire.RunRequest(
        rollout_id="p7_g2", attempt_index=0, incarnation=3, lineage=0, expect="fresh"
    )

    async def main() -> None:
        rl = RlController(MemoryDataPlane(), AsyncBarrier(), handle, ListLoader([{}]), group_size=1)
        assert "a1" in await rl.agents()
        reply = await rl.gym.run_rollout("a1", request)
        assert reply.result == {"reward": 1.0}

    run(main)
    ray.kill(handle)


def test_the_actor_still_works_after_a_cancelled_call(ray: Any, gym: Served) -> None:
    scripted, servers = gym
    handle = start_actor(servers, TOKEN, run_token=RUN_TOKEN)
    scripted["a0"].part.moving = ("p7_g2",)

    async def main() -> None:
        participant, attempt = Gym([handle]), attempt_of(Operation(left_s=30.0))
        await participant.prepare(attempt)
        draining = asyncio.create_task(participant.drain(attempt))
        await until(lambda: ("a0", "drain") in scripted.log)
        draining.cancel()
        with pytest.raises(asyncio.CancelledError):
            await draining
        await participant.resume(attempt)
        assert {server.phase for server in scripted} == {hold.OPEN}

    run(main)
    ray.kill(handle)


def test_a_dead_actor_is_unavailable_and_a_new_one_can_resume_the_servers(
    ray: Any, gym: Served
) -> None:
    scripted, servers = gym
    handle = start_actor(servers, TOKEN, run_token=RUN_TOKEN)

    async def main() -> None:
        participant, attempt = Gym([handle]), attempt_of(Operation(left_s=30.0))
        await participant.prepare(attempt)
        ray.kill(handle)
        with pytest.raises(Unavailable, match="Ray actor"):
            await participant.drain(attempt)
        with pytest.raises(NotReleased):
            await participant.resume(attempt)
        fresh = start_actor(servers, TOKEN, run_token=RUN_TOKEN)
        await Gym([fresh]).resume(attempt)
        assert {server.phase for server in scripted} == {hold.OPEN}
        ray.kill(fresh)

    run(main)
