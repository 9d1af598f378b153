"""A key in a URL reaches its server and the agent, and no result, journal or log."""

from __future__ import annotations

from urllib.parse import quote_plus

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse

from quiesce.gym import step
from quiesce.jobs.errors import JobError
from quiesce.models.apis.sse import event_of
from quiesce.run.settings import BatchSettings
from quiesce.storage.journal.credentials import recorded_route
from quiesce.storage.journal.journal import STEP, Journal, new_record, truncated
from quiesce.util.logs import logger
from quiesce.util.reply import Reply
from quiesce.util.secrets import redacted_url
from tests.gym_world import GymHarness, fence
from tests.security.support import written
from tests.unit.quiesce.servers.agent.support import CONTINUE, restore_servers, saved_at_call_2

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
            with pytest.raises(OSError, match="Cannot reach") as failed:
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
    _, snapshot, saved = await saved_at_call_2(world(tmp_path, name, KEY, []), fence(1))
    journals = written(tmp_path / snapshot / "gym/agent")
    assert b"/add" in journals
    assert CORE.encode() not in journals
    seen = []
    later = world(tmp_path, name, KEY, seen)
    await restore_servers(later, snapshot, saved)
    reply = await later.run(**CONTINUE)

    def turns(plain, quoted):
        error = f"Cannot reach http://search?k={quoted}"
        return [[plain, f"/next?{name}={quoted}", error]] * 2

    assert seen == turns(KEY, f"made%2Fup%2B{CORE}%3D%3D")
    assert (reply.result, reply.replayed) == (turns("***", "***"), 1)


async def test_an_error_does_not_quote_a_key(tmp_path):
    async def loop(task, http):
        reply = await http.post("http://tools/add", params={"key": KEY, "n": 1}, json={"n": 1})
        raise ValueError(f"{KEY} failed at '{reply.url}'")

    reply = await GymHarness(tmp_path, loop).run()
    assert reply.error == "ValueError: *** failed at 'http://tools/add?key=***&n=1'"


@pytest.mark.parametrize(
    ("variable", "value", "in_error", "in_result"),
    [
        ("SEARCH_API_KEY", KEY, "***", "***"),
        ("HF_TOKEN", f"hf_{CORE}\n", "***\n", "***\n"),
        ("DB_PASSWORD", "swordfish", "***", "swordfish"),
        ("OPENAI_API_KEY", "EMPTY", "EMPTY", "EMPTY"),
        ("OPENAI_API_KEY", "not-needed", "not-needed", "not-needed"),
        ("EOS_TOKEN", "<|im_end|>", "<|im_end|>", "<|im_end|>"),
        ("CACHE_KEY", CORE, CORE, CORE),
    ],
)
async def test_an_error_and_a_result_lose_the_keys_of_variables(
    tmp_path, monkeypatch, *, variable, value, in_error, in_result
):
    async def raises(task, http):
        raise ValueError(f"Bearer {value}.")

    async def returns(task, http):
        return {"reward": len(value), "log": [f"Bearer {value}."]}

    monkeypatch.setenv(variable, value)
    assert (await GymHarness(tmp_path, raises).run()).error == f"ValueError: Bearer {in_error}."
    reply = await GymHarness(tmp_path, returns).run()
    assert reply.result == {"reward": len(value), "log": [f"Bearer {in_result}."]}


@pytest.mark.parametrize(
    "body",
    [
        KEY.encode(),
        f'"{KEY}"'.replace("/", "\\/").encode(),
        b"".join(event_of({"id": "c", "choices": [{"delta": {"content": c}}]}) for c in KEY),
    ],
    ids=["plain", "escaped", "streamed"],
)
def test_an_answer_that_equals_a_variable_stays_in_the_result(monkeypatch, body):
    monkeypatch.setenv("FLAG_SECRET", KEY)
    journal = Journal(new_record("loop"))
    entry = journal.issue("policy", "POST", "/", "", model=True)
    journal.settle(entry, Reply(200, (), body), 0)
    assert journal.masked_result([KEY], {}) == [KEY]


def test_a_value_of_a_task_that_is_not_recorded_stays_in_the_result(monkeypatch):
    monkeypatch.setenv("FLAG_SECRET", KEY)
    journal = Journal(new_record("loop"))
    assert journal.masked_result([KEY], {"flag": KEY}) == [KEY]
    assert journal.masked_result([KEY], {}) == ["***"]


def test_values_from_the_task_or_the_model_stay_in_the_result():
    journal = Journal(new_record("loop", '{"id": "a-value-from-the-task"}'))
    entry = journal.issue("policy", "POST", "/", "", model=True)
    journal.settle(entry, Reply(200, (), b"a-value-from-the-model"), 0)
    route = "/get?key=a-value-from-the-task&token=a-value-from-the-model&code=order-1234"
    journal.issue("tools", "GET", route, "", model=False)
    assert journal.keys.mask_result({"visited": [route]}) == {"visited": [route]}


@pytest.mark.parametrize("new", ["the-new-key", "none", ""])
def test_a_replay_gets_a_rotated_key_where_the_server_quoted_the_old_one(new):
    journal = Journal(new_record("loop"))
    entry = journal.issue("tools", "GET", "/?api_key=the-old-key", "", model=False)
    journal.settle(entry, Reply(200, (), b"\xff/next?api_key=the-old-key"), 0)
    later = Journal(journal.record())
    entry = later.issue("tools", "GET", f"/?api_key={new}", "", model=False)
    assert later.revealed(entry, entry.outcome).body == b"\xff/next?api_key=" + new.encode()


@pytest.mark.parametrize("now", ["", CORE[::-1]], ids=["missing", "rotated"])
async def test_a_step_whose_key_is_gone_is_not_replayed_with_other_text(tmp_path, monkeypatch, now):
    monkeypatch.setenv("SEARCH_KEY", KEY)
    _, snapshot, saved = await saved_at_call_2(world(tmp_path, "key", KEY, []), fence(1))
    monkeypatch.setenv("SEARCH_KEY", now)
    seen = []
    later = world(tmp_path, "key", KEY, seen)
    await restore_servers(later, snapshot, saved)
    assert "ran_again" in (await later.run(**CONTINUE)).resumptions
    assert [error for *_, error in seen] == [f"Cannot reach http://search?k={quote_plus(KEY)}"] * 2


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("UNRELATED", CORE),
        ("CACHE_KEY", CORE),
        ("ORDER_KEY", "created_at"),
        ("S3_KEY", "datasets/train-20240115.parquet"),
    ],
)
def test_data_that_resembles_a_key_is_recorded_and_returned_unchanged(monkeypatch, variable, value):
    monkeypatch.setenv(variable, value)
    route = f"/get?key={value}&code={value}&page_token={value}&monkey={value}&sort={value}"
    journal = Journal(new_record("loop"))
    for call in ("tools", "GET", route), (STEP, "DO", "link"):
        entry = journal.issue(*call, "", model=False)
        journal.settle(entry, Reply(200, (), route.encode()), 0)
        assert journal.entry(entry.number).outcome.body == route.encode()
    assert journal.keys.mask_result({value: [route]}) == {value: [route]}
    assert journal.keys.mask(route) == route


async def test_a_restored_tool_gets_its_query_although_a_variable_is_gone(tmp_path, monkeypatch):
    queries = []

    async def loop(task, http):
        for query in f"n=1&key={CORE}", "n=2":
            body = {"messages": [{"role": "user", "content": "next"}]}
            await http.post("http://policy/v1/chat/completions", json=body)
            await http.post(f"http://tools/add?{query}", json={})

    async def tool(scope, receive, send):
        queries.append(scope["query_string"].decode())
        await JSONResponse(None)(scope, receive, send)

    def harness():
        made = GymHarness(tmp_path, loop, codec=None, mode="replay")
        made.resource.inner = tool
        return made

    monkeypatch.setenv("TABLE_KEY", CORE)
    _, snapshot, saved = await saved_at_call_2(harness(), fence(1))
    monkeypatch.delenv("TABLE_KEY")
    queries.clear()
    later = harness()
    await restore_servers(later, snapshot, saved)
    await later.run(**CONTINUE)
    assert queries == [f"n=1&key={CORE}", "n=2"]


def test_a_key_from_no_variable_is_hidden_in_an_error_reply_and_in_a_caught_exception():
    journal = Journal(new_record("loop"))
    entry = journal.issue("tools", "GET", f"/?key={CORE}", "", model=False)
    reply = Reply(403, (), f"bad key {CORE}".encode())
    journal.settle(entry, reply, 0)
    assert CORE not in repr(journal.record())
    assert journal.revealed(entry, journal.entry(1).outcome) == reply
    response = httpx.Response(403, request=httpx.Request("GET", f"http://tools/?key={CORE}"))
    with pytest.raises(httpx.HTTPStatusError) as caught:
        response.raise_for_status()
    assert journal.keys.mask_result(str(caught.value)) == str(caught.value).replace(CORE, "***")


def test_a_reply_does_not_depend_on_a_later_call_that_a_fork_drops():
    journal = Journal(new_record("loop"))
    slow = journal.issue("tools", "GET", "/slow", "", model=False)
    journal.issue("tools", "GET", f"/?api_key={CORE}", "", model=False)
    journal.settle(slow, Reply(200, (), CORE.encode()), 0)
    fork = Journal(truncated(journal.record(), 1, 0))
    entry = fork.issue("tools", "GET", "/slow", "", model=False)
    assert fork.revealed(entry, entry.outcome).body == CORE.encode()


def test_recorded_routes_still_differ_by_a_value_that_may_be_an_input():
    first, second = (recorded_route(f"/get?key={CORE}{n}") for n in (1, 2))
    assert recorded_route(first) == first != second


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


def test_a_fork_reads_the_commands_as_they_were_typed(tmp_path):
    line = "curl 'http://judge/?code=order-1234'"
    settings = BatchSettings(command=line, check=line)
    settings.write(tmp_path)
    assert BatchSettings.read(tmp_path) == settings
