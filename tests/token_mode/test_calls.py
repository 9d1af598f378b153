"""One policy server in token mode, called as an agent server calls it, on virtual time."""

import asyncio
import json
from itertools import pairwise

import httpx
import pytest

from quiesce import Job
from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import correction
from quiesce.servers.policy.ledger import read_and_check
from quiesce.servers.policy.model_servers import ModelServer
from quiesce.servers.policy.tokens.generation import DETECT_EVERY_S
from quiesce.util.reply import UNPARSABLE, Reply
from tests.gym_world import code, commit, fence, prepare, send
from tests.harness.policy import CALLER, PolicyHarness
from tests.token_mode.model import LENGTH, Models

CHAT = "/v1/chat/completions"


@pytest.fixture
def anyio_backend():
    return "asyncio", {"loop_factory": VirtualTimeLoop}


class TokenPolicy(PolicyHarness):
    def __init__(self, root, upstream="http://a", **options):
        super().__init__(root, Models(), upstream, token_mode="auto", **options)

    async def interrupted(self):
        """Make a call that is aborted after tokens 0 to 9, which the server retains."""
        self.models.faults = {9: "abort"}
        assert code(await self.call()) == (503, wire.GENERATION_ABORTED)
        return self

    def records(self):
        """Return the files of a snapshot in which the agent waits for its first reply."""
        line = wire.Continuation(wire.SCHEMA_VERSION, "p1_g0", 0, "p1_g0", None, {})
        export = self.server.export(commit(fence(1), (line,)))
        return {name: records.read() for name, records in export.records.items()}


@pytest.mark.parametrize(
    ("headers", "body", "continues"),
    [
        pytest.param({}, {}, True, id="repeat"),
        pytest.param({wire.RUN: "1.1"}, {"metadata": {"session": 2}}, True, id="next run"),
        pytest.param({wire.ROLLOUT: "p1_g1"}, {}, False, id="sibling or fork"),
        pytest.param({wire.CALL: "call-2"}, {}, False, id="next call"),
        pytest.param({wire.RUN: "1.1", wire.LINEAGE: "1"}, {}, False, id="start-over"),
        pytest.param({wire.RUN: "2.0"}, {}, False, id="new trainer without a restore"),
        pytest.param({}, {"temperature": 0}, False, id="other sampling"),
    ],
)
async def test_only_the_same_call_continues(tmp_path, headers, body, continues):
    policy = await TokenPolicy(tmp_path).interrupted()
    await policy.call(headers, **body)
    first = 0 if continues else 10
    assert list(policy.row["token_ids"]) == list(range(first, first + LENGTH))


@pytest.mark.parametrize(("reports", "label"), [([5], 5), ([0], -1), ([0, 5], 5)], ids=str)
async def test_unreported_tokens_have_no_version_while_the_reports_disagree(
    tmp_path, reports, label
):
    policy = TokenPolicy(tmp_path, policy_version=5)
    policy.models.reports_versions = True
    for number, policy.models.version in enumerate(reports):
        await policy.call({wire.ROLLOUT: f"p0_g{number}"})
    policy.models.faults = {len(policy.models.sampled) + 9: "reset"}
    await policy.call()
    await policy.call()
    await policy.call({wire.ROLLOUT: "p2_g0"}, n=1)
    *_, continued, forwarded = (row["span_versions"] for row in policy.sink.rows.values())
    assert (continued[0], continued[-1], forwarded) == (label, reports[-1], [label])


@pytest.mark.parametrize("headers", [CALLER, {}], ids=["rollout", "other caller"])
async def test_a_call_that_generates_nothing_leaves_a_lost_replica(tmp_path, headers):
    policy = TokenPolicy(tmp_path, ["http://a", "http://b"], policy_version=1)
    policy.models.down = {"a"}
    response = await policy.http.post("/tokenize", headers=headers, json={})
    if headers:  # The agent server sends such a call again.
        assert code(response) == (503, wire.GENERATION_ABORTED)
        response = await policy.http.post("/tokenize", headers=headers, json={})
    assert response.json() == {"host": "b"}
    policy.models.down = {"b"}
    assert code(await policy.http.post("/tokenize", json={})) == (502, wire.UNREACHABLE)
    assert (await policy.http.post("/tokenize", json={})).json() == {"host": "a"}


async def test_a_call_that_changes_its_server_does_not_move_but_reveals_a_loss(tmp_path):
    policy = TokenPolicy(tmp_path, ["http://a", "http://b"], policy_version=1)
    policy.models.down = {"a"}
    assert code(await policy.http.post("/reset_prefix_cache")) == (502, wire.UNREACHABLE)
    policy.models.down = set()
    await policy.http.post("/reset_prefix_cache")
    await policy.call()
    assert (policy.models.resets, policy.models.sampled[-1].host) == (["a"], "b")


async def test_a_finished_reply_that_a_save_holds_back_is_saved_too(tmp_path):
    """Otherwise a restore would sample only the short replies again."""
    policy = TokenPolicy(tmp_path)
    calling = asyncio.create_task(policy.call())
    await asyncio.sleep(1)
    await send(policy.http, "prepare", prepare(fence(1), drain="none"))
    await asyncio.sleep(LENGTH)
    ledgers, _ = read_and_check(policy.records().get)
    progress = ledgers["p1_g0"].tokens.progress[1]
    assert (list(progress.ids), progress.finish_reason) == (list(range(LENGTH)), "length")
    await calling


async def test_an_abandoned_call_leaves_no_tokens(tmp_path):
    policy = await TokenPolicy(tmp_path).interrupted()
    assert len(policy.records()["ledger"]) > 1
    await policy.http.delete(wire.ABANDON, headers=CALLER)
    assert len(policy.records()["ledger"]) == 1


@pytest.mark.parametrize("name", ["index", "ids.1.4", "logprobs.1.8"])
@pytest.mark.parametrize("data", ["", "AAAA", "?", 3, {}])
async def test_damaged_tokens_are_rejected(tmp_path, name, data):
    records = (await TokenPolicy(tmp_path).interrupted()).records()
    next(record for record in records["ledger"] if record.get("tokens") == name)["data"] = data
    with pytest.raises(ValueError, match="p1_g0"):
        read_and_check(records.get)


async def test_a_stream_is_kept_alive_and_then_replaced_by_the_reply(tmp_path):
    policy = TokenPolicy(tmp_path, keep_fields=["request.stream", "reply.choices"])
    headers, times_s, body = CALLER | {correction.HEADER: "yes"}, [now_s()], b""
    async with policy.http.stream("POST", CHAT, headers=headers, json={"stream": True}) as response:
        async for piece in response.aiter_bytes():
            times_s.append(now_s())
            body += piece
    assert max(after - before for before, after in pairwise(times_s)) < 3
    choices = json.loads(correction.apply(Reply(200, (), body)).body)["choices"]
    assert json.loads(policy.row["fields"]) == {"request.stream": True, "reply.choices": choices}


async def test_a_model_server_that_gains_token_routes_is_noticed(tmp_path):
    policy = TokenPolicy(tmp_path)
    policy.models.has_token_routes = False
    assert (await policy.call()).is_success
    policy.models.has_token_routes = True
    await asyncio.sleep(DETECT_EVERY_S)
    await policy.call({wire.CALL: "call-2"})
    assert policy.server._capture.counts["token_mode_calls"] == 1


@pytest.mark.parametrize("mode", [True, "on", None])
def test_a_job_refuses_an_unknown_mode_before_it_starts(tmp_path, mode):
    with pytest.raises(ValueError, match="token_mode"):
        Job(tmp_path, agent="a:b", model="http://127.0.0.1", policy_options={"token_mode": mode})


async def test_a_parser_that_fails_on_anything_is_a_failed_generation(tmp_path):
    policy = TokenPolicy(tmp_path)
    policy.models.unparsable = dict.fromkeys(range(LENGTH), 500)
    assert code(await policy.call())[1] == wire.GENERATION_FAILED
    policy.models.unparsable = {}
    assert (await policy.call()).is_success
    assert list(policy.row["token_ids"]) == list(range(LENGTH))


async def test_a_parser_that_fails_once_costs_nothing(tmp_path):
    policy = TokenPolicy(tmp_path)
    asyncio.get_running_loop().call_later(5, policy.models.statuses.append, 400)
    assert (await policy.call()).is_success
    assert list(policy.row["token_ids"]) == list(range(LENGTH))


@pytest.mark.parametrize(
    ("status", "error", "is_known"),
    [
        (400, "1 validation error for AnthropicContentBlock: 'logprobs'", True),
        (500, "Failed to parse reasoning content", True),
        (400, "Unterminated string", False),
    ],
)
async def test_a_forwarded_call_gets_the_error_of_its_first_sample(
    tmp_path, status, error, is_known
):
    policy = TokenPolicy(tmp_path)

    async def fail_once(_host):
        del policy.models._chat
        return httpx.Response(status, text=error)

    policy.models._chat = fail_once
    response = await policy.call(n=1)
    assert (response.status_code, response.text) == (status, error)
    assert (UNPARSABLE in response.headers.items()) == is_known
    assert bool(policy.models.sampled) != is_known


async def test_a_fault_of_a_token_route_does_not_cost_a_call_its_tokens(tmp_path):
    async def without_tokens(_host):
        return httpx.Response(200, json={"choices": [{"message": {"content": "hi"}}]})

    policy = TokenPolicy(tmp_path)
    await policy.call({wire.ROLLOUT: "p0_g0"})
    policy.models._chat = without_tokens
    policy.models.statuses = [500]
    assert code(await policy.call()) == (502, wire.GENERATION_FAILED)
    await policy.call()
    assert [len(row["token_ids"]) for row in policy.sink.rows.values()] == [LENGTH] * 2


async def test_weight_update_checks_include_the_model_server_that_rollouts_moved_to(
    tmp_path, monkeypatch
):
    policy = TokenPolicy(tmp_path, ["http://a", "http://b"], reset_cache=False)
    policy.models.down, served, updates = {"a"}, [{"id": "old"}], policy.server._updates
    assert [(await policy.call()).is_success for _ in range(2)] == [False, True]

    async def look_up(server, _path):
        return {"data": served} if "//b" in server.name else {}

    monkeypatch.setattr(ModelServer, "_look_up", look_up)
    monkeypatch.setattr(
        ModelServer, "is_paused", lambda it, **_: asyncio.sleep(0, "//b" in it.name)
    )
    await updates.before_update()
    served.append({"id": "new"})
    await updates.after_update(prepare(fence(1)))
    assert updates.is_superseded("old")
    assert await updates.is_replacement_paused()


@pytest.mark.parametrize("has_token_routes", [True, False])
async def test_a_call_that_a_paused_server_turns_away_is_no_second_sample(
    tmp_path, has_token_routes
):
    policy = TokenPolicy(tmp_path)
    policy.models.has_token_routes = has_token_routes
    policy.models.turns_away = 2 if has_token_routes else 1  # Token mode also tries a chat.
    assert wire.ROW not in (await policy.call(stream=True)).headers
    reply = await policy.call()
    assert wire.SAMPLED_AGAIN not in reply.headers
    assert list(policy.row["token_ids"]) == list(range(LENGTH))
    assert not policy.server._capture.counts["token_mode_fallbacks"]
