"""Each reply format agrees with its own example. `tests/replies.py` has real servers' replies."""

from __future__ import annotations

import json

import pytest

from quiesce.models.apis import APIS, UNKNOWN, api_of
from quiesce.models.apis.scripted import response_to
from tests.replies import GENERATION

each = pytest.mark.parametrize("known", APIS, ids=lambda known: known.name)


@each
def test_a_format_is_found_by_its_path(known):
    assert api_of(f"/behind/a/prefix{known.path}/", {known.prompt: "a"}) is known
    assert api_of("/v1/embeddings") is UNKNOWN


@each
def test_a_streamed_reply_has_the_same_outputs_as_a_plain_reply(known):
    outputs = known.outputs(known.fold([*known.events(GENERATION)]))
    assert outputs == known.outputs(known.reply(GENERATION))
    assert [(output.ids, output.logprobs) for output in outputs] == [
        (GENERATION.ids, GENERATION.logprobs)
    ]


@each
def test_a_stream_ends_with_its_last_event_or_fails(known):
    *events, last = known.events(GENERATION)
    assert known.is_last(last)
    assert not any(map(known.is_last, events))
    assert not any(map(known.has_failed, [*events, last]))
    assert known.has_failed({"type": "error", "error": {"message": "overloaded"}})


@each
def test_each_added_reply_field_maps_to_a_known_request_option(known):
    """A misspelt name would leave the field in replies to loops that did not request it."""
    most = {**known.asks[0], **known.asks_for({"stream": True})[0]}
    names = {
        f"{name}:{item}"
        for name, value in most.items()
        if isinstance(value, list | dict)
        for item in value
    }
    for field, asks in known.brought.items():
        assert asks & (names | most.keys()), field
    assert known.asks[-1] == {}, "the last request is the loop's own"


@pytest.mark.parametrize("include_usage", [False, True])
def test_a_scripted_stream_has_an_event_without_choices_only_on_request(include_usage):
    request = {"stream": True, "stream_options": {"include_usage": include_usage}}
    lines = response_to("/v1/chat/completions", request, "hi", 1).text.splitlines()
    events = [json.loads(line.removeprefix("data:")) for line in lines if "{" in line]
    assert sum(not event["choices"] for event in events) == include_usage
    assert events[-1]["usage"]["completion_tokens"] == 1
