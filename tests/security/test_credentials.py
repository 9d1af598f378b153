"""The credentials that a loop sends to its tools never appear in a snapshot."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import Response

from quiesce.participants.gym.protocol import wire
from quiesce.servers.resource import request_log
from quiesce.storage.journal import journal
from quiesce.storage.journal.credentials import (
    is_credential,
    with_credentials,
    without_credentials,
)
from tests.gym_world import GymHarness, code, fence
from tests.security.support import written
from tests.unit.quiesce.servers.agent.support import CONTINUE, restore_servers, saved_at_call_2

OLD, NEW = "the-key-of-last-week", "the-key-of-today"


def world(root: Path, key: str, **last: Any) -> GymHarness:
    """Return a harness whose tool requires `key` both in a header and in the query.

    `last` overrides the options of the loop's second tool call.
    """

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        asked = {"messages": [{"role": "user", "content": "hello"}]}
        count = None
        for more in ({}, last):
            (await http.post("http://policy/v1/chat/completions", json=asked)).raise_for_status()
            shown = {"headers": {"x-api-key": key, "cookie": "session=7"}, **more}
            tool = await http.post(
                f"http://tools/add?api_key={key}&key=tea", json={"n": 2}, **shown
            )
            count = tool.json()["count"]
        return count

    made = GymHarness(root, loop, codec=None, mode="replay")
    tools = made.resource.inner

    async def locked(scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope)
        assert request.query_params["key"] == "tea"  # This is a tool argument, not a credential.
        assert request.headers["cookie"] == "session=7"
        named = request.headers.get("x-api-key"), request.query_params["api_key"]
        app = tools if named == (key, key) else Response("who are you?", 401)
        await app(scope, receive, send)

    made.resource.inner = locked
    return made


@pytest.mark.tries("a credential of a loop in a snapshot")
async def test_credentials_come_from_the_current_call_and_are_never_saved(tmp_path, tried):
    """A loop can therefore continue with a key that was rotated after the save."""
    _, snapshot, saved = await saved_at_call_2(world(tmp_path, OLD), fence(1))
    told = written(tmp_path / snapshot)
    assert OLD.encode() not in told
    assert told.count(b"/add?api_key=&key=tea") == 1  # It is in the agent's journal.
    tried()
    later = world(tmp_path, NEW)
    await restore_servers(later, snapshot, saved)
    reply = await later.run(**CONTINUE)
    assert (reply.result, reply.replayed) == (4, 1)


async def test_older_snapshots_that_contain_credentials_are_restored(tmp_path, monkeypatch):
    with monkeypatch.context() as before:
        before.setattr(journal, "recorded_route", str)
        before.setattr(request_log, "without_credentials", str)
        before.setattr(request_log, "is_credential", lambda name: False)
        _, snapshot, saved = await saved_at_call_2(world(tmp_path, OLD), fence(1))
    assert written(tmp_path / snapshot).count(OLD.encode()) == 3
    later = world(tmp_path, OLD)
    await restore_servers(later, snapshot, saved)
    assert (await later.run(**CONTINUE)).result == 4


async def test_a_key_sent_only_once_fails_the_resume_and_logs_the_reason(tmp_path, caplog):
    _, snapshot, saved = await saved_at_call_2(world(tmp_path, OLD), fence(1))
    later = world(tmp_path, OLD, headers={"cookie": "session=7"})
    await restore_servers(later, snapshot, saved)
    assert code(await later.start(**CONTINUE)) == (409, wire.REVISION_MISMATCH)
    assert "Snapshots omit its credential x-api-key. Send that with every call." in caplog.text
    assert later.counter.counts == {}


def test_credential_headers_are_recognized_by_name():
    """Values that a server issued are not credentials: omitting them would change the session."""
    yes = ["x-api-key", "X-Goog-Api-Key", "apikey", "private-token", "x-amz-security-token",
           "ocp-apim-subscription-key", "x-client-secret", "x-auth-tokens", "dd-application-key",
           "x-app-key", "x-authorization", "x-auth", "x-credential"]  # fmt: skip
    no = ["cookie", "mcp-session-id", "x-csrf-token", "X-XSRF-TOKEN", "idempotency-key", "accept",
          "x-next-page-token", "x-continuation-token", "x-max-tokens"]  # fmt: skip
    assert [name for name in (*yes, *no) if is_credential(name)] == yes


@pytest.mark.parametrize(
    ("asked", "kept"),
    [
        ("/v1/chat/completions", "/v1/chat/completions"),
        ("/a?x=1&api_key=K&b=a%20b", "/a?x=1&api_key=&b=a%20b"),
        ("access_token=K&x", "access_token=&x"),
        ("X-Amz-Security-Token=K&app_key=K", "X-Amz-Security-Token=&app_key="),
        ("/api_key=1/a?b=/c?d=1&client_secret=K", "/api_key=1/a?b=/c?d=1&client_secret="),
        ("/find?key=tea&token=hello&password=open", "/find?key=tea&token=hello&password=open"),
    ],
)
def test_a_query_is_preserved_exactly_except_for_its_credentials(asked, kept):
    assert without_credentials(asked) == without_credentials(kept) == kept
    present = "z=9&api_key=K&access_token=K&client_secret=K&b=8&X-Amz-Security-Token=K&app_key=K"
    assert with_credentials(kept, present) == asked
