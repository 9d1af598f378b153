"""The coordinator makes policy and resource servers forget rollouts that have ended.

It does so in the background, and retires no other rollouts.
"""

from __future__ import annotations

import asyncio
import json
from typing import Any

import httpx
import pytest

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client import retire_queue
from quiesce.participants.gym.client.client import GymClient, GymServer
from quiesce.participants.gym.client.health import Liveness
from quiesce.participants.gym.protocol import placement, wire
from tests.cluster import JobAttempt, replicas
from tests.gym_support import actor_of, five_servers, until
from tests.gym_world import run_request
from tests.scripted_gym import Fault, ScriptedGym

TASK = {"turns": 1, "say": "x"}


@pytest.fixture
def anyio_backend() -> Any:
    """Use virtual time, so that no test sleeps and deadlines pass only when all tasks are idle."""
    return "asyncio", {"loop_factory": VirtualTimeLoop}


def finished(*names: str) -> list[wire.ResultRef]:
    return [wire.ResultRef(name, 0, "digest") for name in names]


def retired(gym: ScriptedGym, name: str) -> list[str]:
    """Return the rollouts that this server was told to forget."""
    return [rollout for message in gym[name].received for rollout in message.rollouts]


async def test_a_long_job_leaves_nothing_behind(tmp_path: Any) -> None:
    """Neither finished nor dropped rollouts leave state on the policy and resource servers."""
    cluster = JobAttempt(tmp_path, replicas(2, 2, policies=2))
    others = [server for name, server in cluster.servers.items() if cluster.kinds[name] != "agent"]
    for number in range(20):
        name, agent = f"p{number}_g0", f"agent/{number % 2}"
        reply = await cluster.actor.run_rollout(agent, run_request(name, task=TASK))
        assert sum(server.live_runs() for server in others) == 2
        if number % 5:
            result = wire.ResultRef(name, 0, reply.result_digest)
            await cluster.actor.acknowledge([result], 5.0, incarnation=1)
        else:
            await cluster.actor.retire([name], 5.0, incarnation=1)
        await until(lambda: not any(server.live_runs() for server in others))
    assert not any(counter.counts for counter in cluster.tools.values())
    await cluster.actor.close()


async def test_each_rollout_is_retired_on_its_home_replica() -> None:
    told: dict[str, list[str]] = {}

    def answer(request: httpx.Request) -> httpx.Response:
        told[request.url.host] = json.loads(request.content)["rollouts"]
        return httpx.Response(200, json={"phase": "open"})

    kinds: dict[str, wire.Kind] = {
        "agent": "agent", "policy": "policy", "tools/0": "resource", "tools/1": "resource"
    }  # fmt: skip
    listed = [GymServer(kind, name, f"http://{name[-1]}") for name, kind in kinds.items()]
    names = [f"p{number}_g0" for number in range(20)]
    client = GymClient(listed, None, transport=httpx.MockTransport(answer))
    retire_queue.RetireQueue(client, Liveness(client, 60.0)).enqueue(names, 1)
    await until(lambda: len(told) == 3)
    at_home = [placement.home(name, ("tools/0", "tools/1"))[-1] for name in names]
    for home in "01":
        assert told[home] == [n for n, at in zip(names, at_home, strict=True) if at == home]
    assert told["y"] == names


async def test_an_acknowledged_rollout_is_retired_only_if_its_agent_reports_it_ended() -> None:
    """An agent server in another language may retire the rollout itself and report nothing."""
    gym = five_servers()
    gym["a0"].over = gym["a1"].over = False
    actor = actor_of(gym)
    await actor.acknowledge(finished("p1_g0"), 5.0, 1)
    await actor.retire(["p2_g0"], 5.0, 1)
    await until(lambda: gym["tools"].received)
    assert retired(gym, "tools") == ["p2_g0"]
    await actor.close()


async def test_an_unreachable_agent_does_not_block_retiring_on_other_servers() -> None:
    gym = five_servers()
    gym["a1"].alive = False
    actor = actor_of(gym)
    for told in (actor.acknowledge(finished("p1_g0"), 5.0, 1), actor.retire(["p2_g0"], 5.0, 1)):
        with pytest.raises(Refused):
            await told
    await until(lambda: len(retired(gym, "tools")) == 2)
    await actor.close()


@pytest.mark.parametrize("what", ["refuse", "late"])
async def test_a_server_that_refuses_or_delays_a_retire_does_not_block_acks(what: Any) -> None:
    gym = five_servers()
    gym["tools"].faults.append(Fault("retire", what, times=1000))
    actor, before = actor_of(gym), len(asyncio.all_tasks())
    began_s = asyncio.get_running_loop().time()
    for number in range(100):
        await actor.acknowledge(finished(f"p{number}_g0"), 5.0, 1)
    assert asyncio.get_running_loop().time() - began_s < 5.0
    # Each server needs only one task, plus the tasks of its current call.
    assert len(asyncio.all_tasks()) - before <= 3 * 3
    await actor.close()
    await until(lambda: len(asyncio.all_tasks()) <= before + (what == "late"))


async def test_the_queue_of_an_unresponsive_server_keeps_the_newest_rollouts(
    monkeypatch: Any,
) -> None:
    monkeypatch.setattr(retire_queue, "MAX_WAITING", 5)
    gym = five_servers()
    gym["tools"].faults.append(Fault("retire", "late"))
    actor = actor_of(gym)
    for number in range(100):
        await actor.retire([f"p{number}_g0"], 5.0, 1)
    gym["tools"].go_on.set()
    await until(lambda: "p99_g0" in retired(gym, "tools"))
    assert retired(gym, "tools") == [f"p{number}_g0" for number in (0, *range(95, 100))]
    await actor.close()


@pytest.mark.parametrize("kind", ["agent", "policy", "resource"])
async def test_a_retire_from_an_older_incarnation_does_not_end_a_newer_run(
    tmp_path: Any, kind: wire.Kind
) -> None:
    """This holds even on a restarted server that has seen no restore."""
    cluster = JobAttempt(tmp_path, replicas(1, 1))
    await cluster.actor.run_rollout("agent/0", run_request(incarnation=2, task=TASK))
    servers = [server for name, server in cluster.servers.items() if cluster.kinds[name] == kind]
    for incarnation, left in ((1, 1), (2, 0)):
        for server in servers:
            known = server._rollouts if kind == "agent" else None
            message = wire.Retire(incarnation=incarnation, rollouts=("p7_g2",))
            await server._retire(message)
            assert (server.live_runs() if known is None else len(known.entries)) == left
    await cluster.actor.close()
