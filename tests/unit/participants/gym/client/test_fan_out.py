"""Control messages that travel through relays."""

import asyncio

import httpx
import pytest

from quiesce.participants.gym.client import actor, fan_out
from tests.gym_support import drain, five_servers, prepare, relays_to, release
from tests.scripted_gym import TOKEN

LONG_S = 600.0


async def test_the_trainer_reaches_a_thousand_nodes_with_ten_calls():
    called = []

    async def post(server, _wave, body):
        return 200, server.encode() + body

    async def forward(relay, wave):
        assert wave.bodies[0][0] == relay
        return await fan_out.deliver(wave, post, forward)

    def from_trainer(relay, wave):
        called.append(relay)
        return forward(relay, wave)

    bodies = {f"{kind}/{node}": b"%d" % node for kind in "ab" for node in range(1000)}
    tree = fan_out.FanOut(lambda server: server[2:], from_trainer)
    responses = await tree.post("/", {}, bodies, LONG_S)
    assert responses == {name: (200, name.encode() + body) for name, body in bodies.items()}
    assert len(called) == 10


@pytest.mark.parametrize("fault", ["none", "dead", "stuck"])
async def test_servers_behind_a_failed_relay_are_called_directly(fault, monkeypatch):
    monkeypatch.setattr(actor, "RELAY_WAIT_S", 0.01 if fault == "stuck" else LONG_S)
    gym, direct = five_servers(), []

    async def before(relay, _wave):
        if relay == "a0" and fault == "dead":
            raise ConnectionError
        if relay == "a0" and fault == "stuck":
            await asyncio.Future()

    async def directly(request):
        direct.append(request.url.path.rpartition("/")[2])
        return await gym.handle_async_request(request)

    relays, transport = relays_to(gym.servers, gym, before=before), httpx.MockTransport(directly)
    coordinator = actor.GymCoordinator(gym.servers, TOKEN, transport=transport, fan_out=relays)
    assert len(await coordinator.prepare_checkpoint(prepare(LONG_S))) == 5
    assert len(await coordinator.drain(drain(LONG_S))) == 5
    await coordinator.resume_checkpoint(release(LONG_S))
    assert len(await coordinator.last_waits()) == 5
    expected = set() if fault == "none" else {"prepare", "drain", "resume"}
    assert {*direct} - {"capabilities"} == expected


async def test_a_stuck_relay_delays_only_one_wave(monkeypatch):
    monkeypatch.setattr(fan_out, "BYPASS_S", LONG_S)
    called = []

    def forward(relay, _wave):
        called.append(relay)
        return asyncio.sleep(LONG_S)

    tree = fan_out.FanOut(str, forward)
    for _ in range(2):
        assert await tree.post("/", {}, {"a": b""}, 0.01) == {}
    assert called == ["a"]
