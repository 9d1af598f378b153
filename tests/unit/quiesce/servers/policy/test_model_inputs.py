"""Rows retain the inputs that a forward pass needs in addition to token ids."""

import json

import httpx
import pytest

from quiesce.controller import trajectories
from quiesce.models.apis.sse import event_of
from quiesce.models.images import images_in
from tests.streaming import DONE, chunk
from tests.unit.participants.controller.token_rows import assembled
from tests.unit.quiesce.servers.policy.support import STREAMED, TransparencyHarness, after, stream

CAT = {"type": "image_url", "image_url": {"url": "data:image/png;base64,Y2F0", "detail": "low"}}
OWL = {"type": "image", "source": {"type": "base64", "data": "b3ds"}}


def training_row(job):
    return assembled(list(job.world.sink.rows.values()))


async def test_experts_images_and_finish_reasons_reach_the_training_row_unchanged(tmp_path):
    def sglang(request):
        turn = len(request["image_data"])
        meta = {"output_token_logprobs": [[-0.5, 7, None]], "routed_experts": f"AQ{turn}="}
        meta["finish_reason"] = {"type": "stop" if turn < 3 else "length"}
        return httpx.Response(200, json={"text": "ok", "output_ids": [7], "meta_info": meta})

    job, shown = TransparencyHarness(tmp_path, sglang), ["Y2F0", "b3ds", "Y2F0"]
    requests = [{"input_ids": [1, 7] * n + [1], "image_data": shown[: n + 1]} for n in range(3)]
    await job.hears(*requests, url="http://policy/generate")
    row = training_row(job)
    assert json.loads(row["routed_experts"]) == ["AQ1=", "AQ2=", "AQ3="]
    assert json.loads(row["finish_reason"]) == ["stop", "stop", "length"]
    assert json.loads(row["images"]) == ["Y2F0", "b3ds"]
    assert (row["image_counts"], row["image_indices"]) == ([1, 2, 3], [0, 0, 1, 0, 1, 0])
    [sequence] = trajectories(row)
    assert (sequence.images, sequence.routed_experts) == (shown, ["AQ1=", "AQ2=", "AQ3="])
    assert "".join(job.column("new_images")).count("Y2F0") == 1


async def test_the_image_of_a_call_that_failed_is_stored_with_the_next(tmp_path):
    job = TransparencyHarness(tmp_path, after(httpx.Response(503)))
    await job.hears(*[{"messages": [{"content": [CAT]}]}] * 2)
    assert json.loads(training_row(job)["images"]) == [CAT]


@pytest.mark.parametrize(
    ("prompt", "images"),
    [
        ([{"content": [{"type": "text"}, CAT]}, {"content": [OWL]}], [CAT, OWL]),
        ([{"content": [{"type": "tool_result", "content": [OWL]}]}], [OWL]),
        ([{"type": "function_call_output", "output": [CAT]}], [CAT]),
        ([{"content": [{"type": "tool_use", "input": OWL}]}], []),
        ("a text", []),
    ],
)
def test_images_are_found_wherever_a_chat_template_renders_them(prompt, images):
    assert images_in({"messages": prompt}, "messages") == images


@pytest.mark.parametrize("place", ["vLLM", "SGLang", "SGLang, streamed"])
async def test_the_routed_experts_of_a_chat_reply_are_captured(tmp_path, place):
    experts, choice = {"routed_experts": "AQ=="}, {"token_ids": [7], "finish_reason": "stop"}
    answers = {
        "vLLM": httpx.Response(200, json={"choices": [choice | experts]}),
        "SGLang": httpx.Response(200, json={"choices": [choice], "sglext": experts}),
        "SGLang, streamed": stream(chunk("a", 7), event_of({"sglext": experts}), DONE),
    }
    job = TransparencyHarness(tmp_path, after(answers[place]))
    await job.hears(STREAMED)
    assert job.column("routed_experts") == ['["AQ=="]']


async def test_fields_that_the_user_names_are_kept(tmp_path):
    paths = ["request.top_p", "reply.choices.0.text", "reply.choices.0.delta.content"]
    job = TransparencyHarness(tmp_path, after(), keep_fields=paths)
    await job.hears({"top_p": 0.9}, STREAMED)
    kept = [list(fields.values()) for fields in json.loads(training_row(job)["fields"])]
    assert kept == [[0.9, "hi", None], [None, [], ["hi"]]]


@pytest.mark.parametrize("path", ["usage", "reply", "reply..usage", 7])
def test_a_keep_fields_path_must_name_a_field_of_the_request_or_reply(tmp_path, path):
    with pytest.raises(ValueError, match="keep_fields"):
        TransparencyHarness(tmp_path, after(), keep_fields=[path])
