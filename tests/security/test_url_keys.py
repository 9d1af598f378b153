"""A key in a URL reaches its server and the agent, and nothing that quiesce writes."""

from __future__ import annotations

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from quiesce.batch.settings import FILE, BatchSettings
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.secrets import redacted_url
from quiesce.gym import StepFailed, step
from quiesce.jobs.errors import JobError
from quiesce.participants.rollouts.credentials import without_credentials
from quiesce.participants.rollouts.journal import Journal, new_record
from quiesce.participants.rollouts.reply import Reply
from quiesce.participants.rollouts.url_keys import with_quoted_keys, without_quoted_keys
from tests.gym_world import GymHarness, fence
from tests.security.test_credentials import written
from tests.unit.participants.gym.servers.agent.test_server import (
    CONTINUE,
    _restored,
    _saved_at_call_2,
)

CORE = "0123456789abcdef"
KEY = f"made/up+{CORE}=="


@step
def search(key):
    raise OSError(f"Cannot reach {httpx.URL('http://search', params={'k': key})}")


def world(root, name, key, seen):
    """Return a harness whose tool quotes its URL, and whose loop shows that to the model."""

    async def loop(task, http):
        for _ in range(2):
            body = {"messages": [{"role": "user", "content": str(seen)}]}
            await http.post("http://policy/v1/chat/completions", json=body)
            with pytest.raises(StepFailed) as failed:
                search(key)
            reply = await http.post("http://tools/add", params={name: key}, json={})
            seen.append([reply.json(), reply.headers["link"], str(failed.value)])
        return seen

    async def tool(scope, receive, send):
        request = Request(scope)
        headers = {"link": f"/next?{request.url.query}"}
        await JSONResponse(request.query_params[name], headers=headers)(scope, receive, send)

    made = GymHarness(root, loop, codec=None, mode="replay")
    made.resource.inner = tool
    return made


@pytest.mark.parametrize("name", ["key", "api-key", "token", "X-Amz-Signature", "appid", "code"])
async def test_a_quoted_key_is_not_saved_and_a_restored_loop_sees_it(tmp_path, monkeypatch, name):
    monkeypatch.setenv("SEARCH_KEY", KEY)
    _, snapshot, saved = await _saved_at_call_2(world(tmp_path, name, KEY, []), fence(1))
    assert CORE.encode() not in written(tmp_path / snapshot)
    seen = []
    later = world(tmp_path, name, KEY, seen)
    await _restored(later, snapshot, saved)
    reply = await later.run(**CONTINUE)

    def turns(plain, quoted):
        error = f"OSError: Cannot reach http://search?k={quoted}"
        return [[plain, f"/next?{name}={quoted}", error]] * 2

    assert seen == turns(KEY, f"made%2Fup%2B{CORE}%3D%3D")
    assert (reply.result, reply.replayed) == (turns("***", "***"), 1)


async def test_an_error_does_not_quote_a_key(tmp_path):
    async def loop(task, http):
        reply = await http.post("http://tools/add", params={"key": KEY, "n": 1}, json={"n": 1})
        raise ValueError(f"{KEY} failed at '{reply.url}'")

    reply = await GymHarness(tmp_path, loop).run()
    assert reply.error == "ValueError: *** failed at 'http://tools/add?key=***&n=1'"


def test_values_from_the_task_or_the_model_stay_in_the_result():
    journal = Journal(new_record("loop", '{"id": "a-value-from-the-task"}'))
    entry = journal.issue("policy", "POST", "/", "", model=True)
    journal.settle(entry, Reply(200, (), b"a-value-from-the-model"), 0)
    route = "/get?key=a-value-from-the-task&token=a-value-from-the-model&code=order-1234"
    journal.issue("tools", "GET", route, "", model=False)
    assert journal.keys.mask_result({"visited": [route]}) == {"visited": [route]}


def test_a_replay_gets_a_rotated_key_where_the_server_quoted_the_old_one():
    journal = Journal(new_record("loop"))
    entry = journal.issue("tools", "GET", "/?api_key=the-old-key", "", model=False)
    journal.settle(entry, Reply(200, (), b"\xff/next?api_key=the-old-key"), 0)
    later = Journal(journal.record())
    entry = later.issue("tools", "GET", "/?api_key=the-new-key", "", model=False)
    assert later.revealed(entry, entry.outcome).body == b"\xff/next?api_key=the-new-key"


def test_a_tools_saved_reply_gets_its_key_back_from_the_repeated_request():
    query = f"key={CORE}".encode()
    reply = Reply(307, (("location", f"/find/?key={CORE}"),), b"\xff" + query)
    saved = without_quoted_keys(reply, query)
    assert CORE not in repr(saved)
    assert with_quoted_keys(saved, query) == reply


def test_recorded_routes_still_differ_by_a_value_that_may_be_an_input():
    first, second = (without_credentials(f"/get?key={CORE}{n}") for n in (1, 2))
    assert without_credentials(first) == first != second


@pytest.mark.parametrize(
    "form",
    ["?key={}", "?a=1&amp;sig={}", "?a=1\\u0026Token={}", "#access_token={}", "?to=%2F%3Fkey%3D{}"],
)
def test_logs_and_errors_mask_a_key_in_each_form(caplog, form):
    text = f"Cannot get 'http://host/{form}' (key=7)"
    logger("quiesce.job").warning("%s", text.format(KEY), exc_info=OSError(text.format(KEY)))
    assert caplog.text.count(text.format("***")) == 2
    assert str(JobError(text.format(KEY))) == text.format("***")


def test_an_address_in_the_query_does_not_expose_the_key_after_it():
    assert CORE not in redacted_url(f"http://host/?mail=a@b&key={KEY}")


def test_stored_settings_lack_keys_and_a_fork_takes_them_from_variables(tmp_path, monkeypatch):
    line = f"curl 'http://judge/?key={KEY}&token={{task_token}}'"
    settings = BatchSettings(command=line, check=line)
    settings.write(tmp_path)
    assert CORE not in (tmp_path / FILE).read_text()
    stored = BatchSettings.read(tmp_path)
    assert settings.changes_since(stored) == settings.changes_since(settings) == []
    with pytest.raises(ValueError, match="--command"):
        stored.with_url_keys()
    monkeypatch.setenv("ANY", KEY)
    assert stored.with_url_keys() == settings
