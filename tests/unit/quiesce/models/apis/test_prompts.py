"""A probe has the form of a refused request, but nothing that could make its sample fail."""

import json

import pytest

from quiesce.models.apis.prompts import similar_request

GREETING = {"prompt": "Say OK."}


@pytest.mark.parametrize(
    ("request_", "probe"),
    [
        (
            {"system": "a b c d e", "messages": [{"role": "user", "content": [{"text": "a"}]}]},
            {
                "system": "Say OK. OK OK",
                "messages": [{"role": "user", "content": [{"text": "Say OK."}]}],
            },
        ),
        ({"prompt": "a", "tool_choice": "required", "store": True}, GREETING),
        ({"prompt": "a", "store": False}, GREETING | {"store": False}),
        ({"prompt": "a", "response_format": {}}, GREETING | {"response_format": {}}),
        ({"prompt": [1, 2]}, None),
        ({"text": "<image>", "image_data": "a"}, None),
        ({"input": "a", "conversation": "b"}, None),
    ],
)
def test_a_similar_request(request_, probe):
    body = similar_request(json.dumps(request_).encode(), "response_format is not supported")
    assert (body and json.loads(body)) == probe
