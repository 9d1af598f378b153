"""How a journal records tasks and requests, and how a given action becomes a response."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce import rollouts
from quiesce.models.apis import APIS, sse
from quiesce.models.apis.scripted import response_to
from quiesce.participants.gym.protocol import wire
from quiesce.storage.journal.credentials import recorded_body
from quiesce.storage.journal.deltas import Patcher
from quiesce.storage.journal.request_bodies import requests_of
from tests.branches.job import PARENT, ForkableJob
from tests.recovery.job import simulated

BLOCKS = [f"{number} " * 30 for number in range(8)]


def new_chars(patch):
    return sum(len(piece) for piece in patch if isinstance(piece, str))


@given(st.lists(st.lists(st.sampled_from(BLOCKS) | st.text(max_size=3)).map("".join), max_size=12))
def test_patches_round_trip(texts):
    writer, reader = Patcher(), Patcher()
    patches = [writer.patch(number, text) for number, text in enumerate(texts, start=1)]
    assert [reader.text(number, patch) for number, patch in enumerate(patches, start=1)] == texts


@pytest.mark.parametrize(("window", "lanes"), [(0, 1), (10, 1), (0, 3)])
def test_only_the_new_text_of_a_request_is_stored(window, lanes):
    """This holds with a sliding window, a seed after the tools, and interleaved sub-agents."""
    patcher, said, stored = Patcher(), [[] for _ in range(lanes)], 0
    for turn in range(1, 100):
        messages = said[turn % lanes]
        messages.append(" ".join(str(turn * 1000 + word) for word in range(100)))
        body = {"system": BLOCKS, "messages": messages[-window:], "tools": BLOCKS, "seed": turn}
        stored += new_chars(patcher.patch(turn, json.dumps(body)))
        patcher.patch(1000 + turn, json.dumps({"tool": "look", "at": BLOCKS[turn % 8]}))
    assert stored < 1.5 * len(json.dumps(said))


def test_a_patch_of_another_series_is_refused():
    with pytest.raises(ValueError, match="request 1, which is missing"):
        Patcher().text(2, (1, 0, 50))


@pytest.mark.parametrize(
    ("body", "kept"),
    [
        (b'{"a":{"tavily_api_key": "s\\"3"},"b":1}', '{"a":{"tavily_api_key":""},"b":1}'),
        (b'{"accessToken":"s3","client_secret":"s3"}', '{"accessToken":"","client_secret":""}'),
        (b"q=tea&api_key=s3", "q=tea&api_key="),
        (b'{"key":"door","token":"the"}', '{"key":"door","token":"the"}'),
        (b'{"Authorization":"s3","password":"s3"}', '{"Authorization":"","password":""}'),
        (b"refresh_token=s3", "refresh_token="),
        (b"--x\r\nContent-Disposition: form-data\r\n\r\ns3", "(41 bytes of a multipart form)"),
        (b"\xff\xfe", "(2 bytes of binary data)"),
    ],
)
def test_a_recorded_body_has_no_credentials(body, kept):
    assert recorded_body(body) == kept


def long_prompt(turn, answers):
    return " ".join(str(number) for number in range(1000 * (turn + 1)))


@simulated
async def test_a_conversation_is_stored_once_and_read_in_full_across_a_restore(root):
    job = ForkableJob(root, keeps=True, prompt=long_prompt)
    await job.until_turn(2)
    await job.save()
    await job.restart()
    await job.ended()
    (history,) = (found for found in rollouts.read(root) if found.rollout_id == PARENT)
    asked = [(entry, body) for entry, body in requests_of(history.journal) if entry.call]
    prompts = [job.prompt(turn, []) for turn in range(job.turns)]
    assert [json.loads(body)["messages"][0]["content"] for _, body in asked] == prompts
    assert sum(new_chars(entry.request) for entry, _ in asked) < 1.05 * len(prompts[-1])
    assert history.task == {**job.tasks[0], "generation": 0}


@simulated
async def test_without_recording_a_snapshot_has_neither_task_nor_prompt_and_restores(root):
    job = ForkableJob(root, agent={"record_requests": False}, keeps=True, prompt=long_prompt)
    await job.until_turn(2)
    saved = await job.save()
    files = [path for path in (root / saved.snapshot / "gym").rglob("*") if path.is_file()]
    content = b"".join(path.read_bytes() for path in files)
    assert PARENT.encode() in content
    assert b"prompt 0" not in content
    assert b"998 999" not in content
    await job.restart()
    await job.trained()
    assert job.start_overs() == []


def test_a_plain_run_request_has_no_key_that_an_older_server_would_refuse():
    request = wire.RunRequest(
        rollout_id="r", attempt_index=0, incarnation=0, lineage=0, expect="fresh"
    )
    known = {
        "rollout_id",
        "attempt_index",
        "incarnation",
        "lineage",
        "expect",
        "expect_call",
        "task",
    }
    assert wire.to_json_data(request).keys() == known


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("api", APIS, ids=lambda api: api.name)
def test_a_given_action_has_its_text_and_no_made_up_tokens(api, stream):
    request = {api.prompt: "", "stream": stream}
    if "generate" in api.path and (api.streams(request) or "TGI" not in api.name):
        with pytest.raises(ValueError, match="answers in token ids"):
            response_to(api.path, request, "go left", 3, tokens=False)
        return
    response = response_to(api.path, request, "go left", 3, tokens=False)
    events = [sse.data_of(event) for event in sse.split_events(response.content)]
    (output,) = api.outputs(api.fold(events) if api.streams(request) else response.json())
    assert (output.ids or None, output.chars) == (None, 7)
