"""The tokens of every reply are captured, or its row records what is missing."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest
from starlette.responses import StreamingResponse

from quiesce.models.apis import api_of, sse
from quiesce.participants.data_plane.packed import unpack_row
from quiesce.participants.data_plane.plane import check_row
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.capture import CallVersions, build_row, is_captured
from quiesce.servers.policy.loop_request import read_request
from quiesce.servers.policy.prompt_ids import PromptParser
from quiesce.servers.policy.request_rewrite import (
    ModelRequest,
    with_capture_fields,
)
from tests import loop_table
from tests.gym_world import TIMED, code, fence
from tests.harness.model import ANY_PATH, MockModel
from tests.harness.policy import PolicyHarness
from tests.replies import ALL, IDS, LOGPROBS, PROMPT, Sample

CHAT = "/v1/chat/completions"


def policy_for(
    root: Any, body: bytes, kind: str = "application/json", refuses: Any = (), **options: Any
) -> PolicyHarness:
    """Its model always sends `body`, with status 400 if a request has a field in `refuses`."""

    async def pieces() -> AsyncIterator[bytes]:
        for at in range(0, len(body), 7):  # Split events across chunks.
            yield body[at : at + 7]

    def reply(request: dict[str, Any]) -> StreamingResponse:
        status = 400 if request.keys() & refuses else 200
        return StreamingResponse(pieces(), status, {"content-type": kind})

    return PolicyHarness(root, MockModel(reply, path=ANY_PATH), **options)


def send(policy: PolicyHarness, *requests: Any, path: str = CHAT) -> list[httpx.Response]:
    async def all_of_them() -> list[httpx.Response]:
        return [
            await policy.call({wire.ROLLOUT: "p7", wire.CALL: f"call-{number}"}, path=path, **body)
            for number, body in enumerate(requests, 1)
        ]

    return asyncio.run(all_of_them())


def before(sample: Sample, root: Any, **options: Any) -> PolicyHarness:
    kind = "text/event-stream" if sample.streamed else "application/json"
    return policy_for(root, sample.body, kind, **options)


def row_of_reply(reply: Any, path: str = CHAT, request: bytes = b"{}") -> Any:
    return unpack_row(
        build_row(read_request(path, request, PromptParser()), reply, CallVersions(9, 9))
    )


def chat_of(*tokens: dict[str, Any]) -> dict[str, Any]:
    content = [{"logprob": -0.5, **token} for token in tokens]
    return {"choices": [{"message": {"content": "hi"}, "logprobs": {"content": content}}]}


# -- all replies ------------------------------------------------------------------------------


@pytest.mark.parametrize("sample", ALL, ids=lambda sample: sample.name)
def test_every_reply_gives_a_complete_row(tmp_path, sample):
    policy = before(sample, tmp_path, tokens="required")
    [answer] = send(policy, sample.request, path=sample.path)
    assert answer.status_code == 200, answer.text
    row = policy.sink.rows["p7/call-1"]
    check_row("p7/call-1", row)
    assert row["token_ids"] == sample.ids * sample.choices
    assert row["logprobs"] == sample.logprobs * sample.choices
    assert row["choice_lengths"] == [2] * sample.choices
    assert row["prompt_token_ids"] == (sample.prompt_ids if sample.prompt else [])
    assert row["missing"] == ("" if sample.prompt else "prompt_token_ids")
    assert row["prompt_chars"] == len("abc")
    assert (row["nonfinite_at"], row["nonfinite"]) == ([], "")


def test_no_row_is_empty(tmp_path):
    rows = {}
    for sample in ALL:
        policy = before(sample, tmp_path)
        send(policy, sample.request, path=sample.path)
        [rows[sample.name]] = policy.sink.rows.values()
    empty = [name for name, row in rows.items() if not is_captured(row)]
    loop_table.say(f"{len(rows)} kinds of replies, empty captures: {len(empty)}")
    assert (len(rows), empty) == (len(ALL), [])


@pytest.mark.parametrize("sample", ALL, ids=lambda sample: sample.name)
def test_a_loop_that_requests_all_token_fields_gets_the_reply_unchanged(tmp_path, sample):
    policy, wanted = before(sample, tmp_path), sample.format.asks_for(sample.request)[0]
    [answer] = send(policy, sample.request | wanted, path=sample.path)
    assert answer.content == sample.body
    assert policy.models.asked == [sample.request | wanted]


@pytest.mark.parametrize("sample", ALL, ids=lambda sample: sample.name)
def test_a_loop_that_requests_no_token_fields_gets_none(tmp_path, sample):
    """The fields that NeMo Gym's servers add to messages unrequested are kept, and so is the
    ordinary content of a chat reply.
    """
    policy = before(sample, tmp_path)
    [answer] = send(policy, sample.request, path=sample.path)
    left = answer.text
    if "NeMo Gym" in sample.name:
        assert "generation_token_ids" in left
    elif sample.format.prompt == "token_ids":  # In this format, the token ids are the reply itself.
        assert "token_logprobs" not in left
    else:
        gone = ("token_ids", "0.25", "output_token_logprobs", "raw_message_tokens")
        assert [name for name in gone if name in left.replace("output_ids", "")] == []
    assert ("Hi!" in left) == ("Hi!" in sample.body.decode())


# -- what is asked of the upstream ------------------------------------------------------------


def test_only_fields_that_the_loop_did_not_request_are_removed(tmp_path):
    choice = {"token_ids": IDS, "logprobs": {"content": [{"logprob": -1.0}, {"logprob": -2.0}]}}
    reply = {"prompt_token_ids": PROMPT, "choices": [choice]}
    policy = policy_for(tmp_path, json.dumps(reply).encode())
    wants_logprobs, wants_ids, wants_neither = send(
        policy, {"logprobs": True}, {"return_token_ids": True}, {"logprobs": False}
    )
    assert wants_logprobs.json() == {"choices": [{"logprobs": choice["logprobs"]}]}
    assert wants_ids.json() == {
        "prompt_token_ids": PROMPT,
        "choices": [{"token_ids": IDS, "logprobs": None}],
    }
    assert wants_neither.json() == {"choices": [{"logprobs": None}]}
    assert all(asked["logprobs"] is True for asked in policy.models.asked)
    assert all(row["token_ids"] == IDS for row in policy.sink.rows.values())


def test_the_include_list_of_a_responses_request_is_extended(tmp_path):
    known = api_of("/v1/responses")
    asked = with_capture_fields(
        read_request(known.path, b'{"include": ["x"]}', PromptParser()), known.asks[0]
    )
    body = b"".join(asked.body)
    assert json.loads(body)["include"] == ["x", "message.output_text.logprobs"]
    assert "logprobs" in asked.extra
    own = with_capture_fields(read_request(known.path, body, PromptParser()), known.asks[0])
    assert (own.body, own.extra) == ([body], frozenset())


def test_a_request_is_resent_without_the_fields_that_the_upstream_rejects(tmp_path, caplog):
    reply = json.dumps(chat_of({"id": 7})).encode()
    policy = policy_for(tmp_path, reply, refuses=["return_token_ids"])
    answers = send(policy, {"a": 1}, {"a": 2})
    assert [answer.status_code for answer in answers] == [200, 200]
    assert [sorted(asked) for asked in policy.models.asked] == [
        [
            "a",
            "logprobs",
            "return_meta_info",
            "return_prompt_token_ids",
            "return_token_ids",
            "return_weight_versions",
        ],
        ["a", "logprobs"],
        ["a", "logprobs"],  # The second request omits the rejected fields from the start.
    ]
    assert "return_token_ids" in caplog.text


def test_an_invalid_request_is_refused_in_the_form_that_the_loop_sent(tmp_path):
    policy = policy_for(tmp_path, b"{}", refuses=["bad"])
    first, second = send(policy, {"bad": 1}, {"good": 1})
    assert (first.status_code, second.status_code) == (400, 200)
    assert policy.models.asked[-2] == {"bad": 1}
    assert "return_token_ids" in policy.models.asked[-1]  # The refusal disabled no capture field.


@pytest.mark.parametrize("body", [b"not json", b"[]", b"", b"[" * 100_000])
def test_a_request_that_is_not_a_json_object_is_forwarded_unchanged(body):
    sent = with_capture_fields(read_request(CHAT, body, PromptParser()), {"logprobs": True})
    assert sent.body == [body]


# -- replies that lack something --------------------------------------------------------------

BARE = [
    (CHAT, {"choices": [{"message": {"content": "hi"}}]}),
    (CHAT, {"choices": [{"message": {"content": "hi"}, "token_ids": []}]}),
    (CHAT, {"choices": [{"message": {"content": "hi"}, "token_ids": [5], "logprobs": None}]}),
    (CHAT, []),
    (CHAT, "text"),
    ("/v1/completions", {"choices": [{"text": "hi"}]}),
    ("/v1/responses", {"output": [{"content": [{"text": "hi", "logprobs": []}]}]}),
    ("/v1/responses", {}),
    ("/v1/messages", {"content": [{"type": "text", "text": "hi"}], "stop_reason": "end_turn"}),
    ("/generate", {"text": "hi", "meta_info": {}}),
    ("/invocations", {"said": "hi"}),
]


@pytest.mark.parametrize(("path", "reply"), BARE)
def test_a_reply_without_tokens_is_marked_and_counted_with_one_warning(
    tmp_path, caplog, path, reply
):
    policy = policy_for(tmp_path, json.dumps(reply).encode())
    answers = send(policy, {"a": 1}, {"a": 2}, path=path)
    assert [answer.status_code for answer in answers] == [200, 200]
    assert all(not is_captured(row) for row in policy.sink.rows.values())
    assert policy.counts == {"rows": 2, "rows_without_tokens": 2}
    assert caplog.text.count(f"reply to {path}") == 1
    assert api_of(path).hint in caplog.text


@pytest.mark.parametrize(("path", "reply"), BARE)
def test_a_reply_without_tokens_is_refused_if_tokens_are_required(tmp_path, path, reply):
    policy = policy_for(tmp_path, json.dumps(reply).encode(), tokens="required")
    [answer] = send(policy, {"a": 1}, path=path)
    assert code(answer) == (422, "tokens_missing")
    assert api_of(path).hint in answer.json()["error"]["detail"]
    assert policy.sink.rows == {}


def test_a_stream_without_tokens_is_refused_before_any_of_it_is_forwarded(tmp_path):
    body = b'data: {"choices": [{"delta": {"content": "hi"}}]}\n\ndata: [DONE]\n\n'
    policy = policy_for(tmp_path, body, "text/event-stream", tokens="required")
    [answer] = send(policy, {"stream": True})
    assert code(answer) == (422, "tokens_missing")


def test_status_and_commit_count_rows(tmp_path):
    policy = policy_for(tmp_path, b"{}")
    send(policy, {"a": 1})
    commit = wire.Precopy(fence=fence(1), **TIMED)
    assert policy.server.export(commit).report.counts["rows_without_tokens"] == 1
    report = asyncio.run(policy.server._status(commit))
    assert report.counts == {"rows": 1, "rows_without_tokens": 1}


# -- rows -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("reply", "ids", "missing"),
    [
        (chat_of({"id": 7, "token": "a"}, {"id": 8, "token": ""}), [7, 8], ""),
        (chat_of({"token_id": 7, "token": "a"}), [7], ""),
        (chat_of({"token": "token_id:7"}, {"token": "token_id:8"}), [7, 8], ""),
        (chat_of({"token": "7"}), [], "token_ids"),
        (chat_of({"token": "token_id:x"}), [], "token_ids"),
        (chat_of({"id": 7}, {"token": "a"}), [], "token_ids"),  # Partial ids count as missing.
        (chat_of({"id": "7"}), [], "token_ids"),
        (chat_of({"id": True}), [], "token_ids"),
        (chat_of({"id": -1}), [], "token_ids"),
        (chat_of({"id": 1 << 70}), [], "token_ids"),
        ({"choices": [{"token_ids": [7, 8]}]}, [7, 8], "logprobs"),
        ({"choices": [{"token_ids": [], "message": {"content": ""}}]}, [], ""),
        ({"token_ids": [7, 8], "choices": [{}]}, [7, 8], "logprobs"),
    ],
)
def test_partial_or_invalid_token_ids_count_as_missing(reply, ids, missing):
    row = row_of_reply(reply)
    assert (row["token_ids"], row["missing"]) == (ids, f"{missing} prompt_token_ids".strip())


def test_logprobs_that_do_not_fit_the_ids_are_left_out():
    reply = chat_of({"logprob": -1.0}) | {"choices": []}
    choice = {"token_ids": [7, 8], **chat_of({})["choices"][0]}
    row = row_of_reply(reply | {"choices": [choice]})
    assert (row["token_ids"], row["logprobs"]) == ([7, 8], [])
    assert row["missing"] == "logprobs prompt_token_ids"


def test_of_two_logprob_fields_the_one_that_matches_the_ids_is_used():
    meta = {"output_token_logprobs": [[-0.25, 11, None], [-0.5, 12, None]]}
    choice = {"token_ids": IDS, "meta_info": meta, **chat_of({})["choices"][0]}
    assert row_of_reply({"choices": [choice]})["logprobs"] == LOGPROBS


def test_one_choice_without_ids_marks_the_row():
    with_ids, without = chat_of({"id": 7})["choices"][0], chat_of({})["choices"][0]
    row = row_of_reply({"choices": [with_ids, without]})
    assert (row["token_ids"], row["choice_lengths"]) == ([7], [1, 0])
    assert row["missing"] == "token_ids prompt_token_ids"


def test_several_prompts_stay_apart():
    choices = [{"text": "a", "token_ids": [5], "prompt_token_ids": ids} for ids in ([1, 2], [3])]
    row = row_of_reply({"choices": choices}, "/v1/completions")
    assert (row["prompt_token_ids"], row["prompt_lengths"]) == ([1, 2, 3], [2, 1])


@pytest.mark.parametrize("name", ["prompt", "input_ids", "prompt_token_ids"])
def test_prompt_ids_are_taken_from_a_request_that_sends_token_ids(name):
    request = json.dumps({name: PROMPT}).encode()
    row = row_of_reply({"choices": [{"text": "a", "token_ids": [5]}]}, "/v1/completions", request)
    assert (row["prompt_token_ids"], row["prompt_lengths"]) == (PROMPT, [3])


def test_non_finite_logprobs_are_replaced_and_recorded_separately(tmp_path):
    """JSON cannot represent them, and a training step cannot use them."""
    said = '[NaN, Infinity, -Infinity, null, "-inf", -0.5, 1e999]'
    tokens = f'{{"tokens": [], "token_logprobs": {said}}}'
    body = f'{{"choices": [{{"text": "a", "token_ids": [1,2,3,4,5,6,7], "logprobs": {tokens}}}]}}'
    policy = policy_for(tmp_path, body.encode())
    [answer] = send(policy, {"a": 1}, path="/v1/completions")
    assert answer.status_code == 200
    row = policy.sink.rows["p7/call-1"]
    assert row["logprobs"] == [wire.NONFINITE_LOGPROB] * 5 + [-0.5, wire.NONFINITE_LOGPROB]
    assert row["nonfinite_at"] == [0, 1, 2, 3, 4, 6]
    assert row["nonfinite"] == "nan inf -inf null -inf inf"
    assert is_captured(row)
    assert json.loads(json.dumps(row, allow_nan=False)) == row
    check_row("p7/call-1", row)


def test_stripping_fields_from_an_event_keeps_its_other_lines():
    event = b'event: x\nid: 7\ndata: {"choices": [{"token_ids": [1]}]}\n\n'
    asked = ModelRequest([], api_of(CHAT), PromptParser(), frozenset({"token_ids"}))
    less = asked.stripped(sse.text_of(event), sse.data_of(event))
    assert sse.with_text(event, less) == b'event: x\nid: 7\ndata: {"choices": [{}]}\n\n'
