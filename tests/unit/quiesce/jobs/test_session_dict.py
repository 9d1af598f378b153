"""`SessionDict` saves exactly the entries that a rollout's calls have created."""

import asyncio
import uuid

import httpx
import pytest
from starlette.responses import JSONResponse

from quiesce import SessionDict


def client_of(codec, sessions, new_key, both_open=None):
    async def app(scope, receive, send):
        key = new_key()
        sessions[key] = [key]
        if both_open is not None:
            await both_open.wait()
        await JSONResponse(key)(scope, receive, send)

    return httpx.AsyncClient(transport=httpx.ASGITransport(codec.watching(app)))


async def open_session(client, rollout):
    return (await client.post("http://app", headers={"x-quiesce-rollout": rollout})).json()


async def test_sessions_that_open_together_go_to_their_own_rollouts():
    codec = SessionDict(sessions := {"from the start": 1})
    client = client_of(codec, sessions, lambda: uuid.uuid4().hex, asyncio.Barrier(2))
    first, second = await asyncio.gather(open_session(client, "a"), open_session(client, "b"))

    restored = {}
    SessionDict(restored).import_session("a", codec.export_session("a"))
    assert restored == {first: [first]}
    with pytest.raises(ValueError, match="another rollout has it"):
        codec.import_session("fork", codec.export_session("a"))
    codec.drop_session("a")
    assert sessions.keys() == {"from the start", second}


async def test_a_key_that_could_be_anyones_fails_the_export():
    codec = SessionDict(sessions := {})
    await open_session(client_of(codec, sessions, lambda: str(len(sessions))), "a")
    with pytest.raises(ValueError, match=r"not an id.*keys of at least 8"):
        codec.export_session("a")

    await open_session(client_of(codec, sessions, lambda: f"{len(sessions):08}"), "b")
    SessionDict(restored := {}).import_session("b", codec.export_session("b"))
    assert restored == {"00000001": ["00000001"]}
