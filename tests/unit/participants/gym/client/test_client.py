"""What GymClient sends, and how it handles each kind of response and failure."""

from __future__ import annotations

import json
import pickle
from typing import Any

import httpx
import pytest

from quiesce.fsm.ports.outcome import NotReleased, Refused, SnapshotRejected, Unavailable
from quiesce.participants.gym.client.client import (
    GymClient,
    GymServer,
    gather_or_cancel,
    gather_refusals,
)
from quiesce.participants.gym.protocol import wire
from quiesce.util import strict
from tests.gym_support import SNAPSHOT, control, prepare, release
from tests.scripted_gym import RUN_TOKEN, TOKEN, Fault, ScriptedGym

SERVER = GymServer("agent", "a0", "http://a0")


def client_of(gym: ScriptedGym) -> GymClient:
    return GymClient(
        gym.servers, TOKEN, run_token=RUN_TOKEN, transport=gym, retry_pauses_s=(0.0, 0.0)
    )


def answering(status: int, content: bytes) -> GymClient:
    transport = httpx.MockTransport(lambda _: httpx.Response(status, content=content))
    return GymClient([SERVER], TOKEN, transport=transport)


async def test_a_message_is_sent_intact_with_the_token() -> None:
    seen: list[httpx.Request] = []

    def handle(request: httpx.Request) -> httpx.Response:
        seen.append(request)
        return httpx.Response(200, json={"phase": "closing"})

    client = GymClient([SERVER], TOKEN, transport=httpx.MockTransport(handle))
    report = await client.operate("prepare", SERVER, prepare())
    assert report.phase == "closing"
    (request,) = seen
    assert str(request.url) == "http://a0/ng-control/v1/checkpoint/prepare"
    assert request.headers["authorization"] == f"Bearer {TOKEN}"
    assert strict.read(wire.Prepare, json.loads(request.content), "body") == prepare()


@pytest.mark.parametrize("operation", wire.OPERATIONS)
async def test_every_operation_has_its_own_route(operation: str) -> None:
    paths: list[str] = []

    def handle(request: httpx.Request) -> httpx.Response:
        paths.append(request.url.path)
        return httpx.Response(200, json={"phase": "open"})

    client = GymClient([SERVER], TOKEN, transport=httpx.MockTransport(handle))
    await client.operate(operation, SERVER, wire.Control(**control()))
    assert paths == [f"/ng-control/v1/checkpoint/{operation}"]


async def test_an_error_body_is_a_refusal_that_names_the_server() -> None:
    body = b'{"error": {"code": "stale_fence", "detail": "a newer attempt is known"}}'
    with pytest.raises(Refused, match=r"agent server 'a0'.*a newer attempt") as caught:
        await answering(409, body).operate("prepare", SERVER, prepare())
    assert caught.value.code == wire.STALE_FENCE


@pytest.mark.parametrize(
    ("status", "content", "kind", "words"),
    [
        (404, b"Not Found", Refused, "has no route"),
        (500, b"Internal Server Error", Unavailable, "HTTP 500"),
        (502, b'{"error": "text"}', Unavailable, "HTTP 502"),
        (200, b"<html>", Refused, "expected a mapping"),
        (200, b"[" * 100_000, Refused, "expected a mapping"),
        (500, b'{"phase": %s}' % (b"1" * 5000), Unavailable, "HTTP 500"),
        (200, b'{"phase": 3}', Refused, "phase"),
        (200, b'{"phase": "open", "extra": 1}', Refused, "extra"),
    ],
)
async def test_an_unexpected_response_raises_an_error_naming_the_problem_and_the_server(
    status: int, content: bytes, kind: type[Refused], words: str
) -> None:
    with pytest.raises(kind, match=words) as caught:
        await answering(status, content).operate("prepare", SERVER, prepare())
    assert "a0" in str(caught.value)


async def test_a_wrong_token_is_refused_as_unauthorized() -> None:
    gym = ScriptedGym(("agent", "a0"))
    client = GymClient(gym.servers, "another", transport=gym)
    with pytest.raises(Refused) as caught:
        await client.operate("prepare", gym.servers[0], prepare())
    assert caught.value.code == wire.UNAUTHORIZED
    assert gym["a0"].phase == "open"


async def test_a_request_is_resent_when_its_response_is_lost() -> None:
    gym = ScriptedGym(("agent", "a0"))
    gym["a0"].faults.append(Fault("prepare", "lose", times=2))
    report = await client_of(gym).operate("prepare", gym.servers[0], prepare())
    assert report.phase == "closing"
    assert gym.log == [("a0", "prepare")] * 3


async def test_retries_are_bounded() -> None:
    gym = ScriptedGym(("agent", "a0"))
    gym["a0"].faults.append(Fault("prepare", "lose", times=99))
    with pytest.raises(Unavailable, match=r"a0.*could not be reached"):
        await client_of(gym).operate("prepare", gym.servers[0], prepare())
    assert len(gym.log) == 3


async def test_a_silent_server_is_unavailable_at_the_deadline() -> None:
    gym = ScriptedGym(("agent", "a0"))
    gym["a0"].faults.append(Fault("resume", "late"))
    with pytest.raises(Unavailable, match=r"a0.*did not answer.*resume within 0.01 s"):
        await client_of(gym).operate("resume", gym.servers[0], release(timeout_s=0.01))


async def test_a_run_request_is_never_retried() -> None:
    request = wire.RunRequest(
        rollout_id="p7_g2", attempt_index=1, incarnation=3, lineage=0, expect="continuation"
    )
    gym = ScriptedGym(("agent", "a0"))
    reply = await client_of(gym).run(gym.servers[0], request)
    assert (reply.rollout_id, reply.attempt_index) == ("p7_g2", 1)
    assert gym["a0"].received == [request]
    gym["a0"].faults.append(Fault("run", "lose"))
    with pytest.raises(Unavailable, match="/run"):
        await client_of(gym).run(gym.servers[0], request)
    assert len(gym.log) == 2


def test_duplicate_server_names_raise_a_value_error() -> None:
    with pytest.raises(ValueError, match="two Gym servers are called 'a0'"):
        GymClient([SERVER, GymServer("policy", "a0", "http://p0")], TOKEN)


async def test_gather_or_cancel_raises_the_first_failure_and_cancels_the_rest() -> None:
    ended: list[str] = []

    async def waits() -> None:
        import asyncio

        try:
            await asyncio.Event().wait()
        finally:
            ended.append("waits")

    async def fails() -> None:
        raise Refused("busy", "b")

    with pytest.raises(Refused, match="busy: b"):
        await gather_or_cancel({"a": waits(), "b": fails()})
    assert ended == ["waits"]


async def test_gather_refusals_collects_refusals_and_raises_other_errors() -> None:
    done: list[str] = []

    async def fails() -> None:
        raise Refused("busy")

    async def works() -> None:
        done.append("works")

    async def breaks() -> None:
        raise KeyError("a bug")

    failed = await gather_refusals({"a": fails(), "b": works()})
    assert list(failed) == ["a"]
    with pytest.raises(KeyError):
        await gather_refusals({"a": breaks()})
    assert done == ["works"]


@pytest.mark.parametrize(
    "error",
    [
        Refused("busy", "a0 works"),
        Refused(code="busy", detail="a0 works"),
        Unavailable("a0 is away"),
        NotReleased(frozenset({"a0", "p0"})),
        NotReleased(names=frozenset({"a0"}), detail="silent"),
        SnapshotRejected(SNAPSHOT, "manifest.json", "is not there"),
    ],
)
def test_errors_survive_pickling_intact(error: Exception) -> None:
    copy: Any = pickle.loads(pickle.dumps(error))
    assert type(copy) is type(error)
    assert str(copy) == str(error)
    assert copy.__dict__ == error.__dict__
