"""During a trainer's own pause, only a reply that shows no natural end is discarded (W53)."""

import json

import httpx
import pytest

from quiesce.participants.gym.protocol import wire
from tests.harness.policy import PolicyHarness

MESSAGES, RESPONSES = "/v1/messages", "/v1/responses"
PIECES = ["Hi", " you", "<|im_end|>", "\N{REPLACEMENT CHARACTER}"]
OUTPUT = [{"type": "message", "role": "assistant", "content": [{"text": "Hi you"}]}]
COMPLETED = {"status": "completed", "output": OUTPUT}
CUT = {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}


def with_tokens(*tokens):
    raw = {"type": "raw_message_tokens", "message": "Hi you", "tokens": tokens}
    return COMPLETED | {"output_messages": [raw] if tokens else []}


def message(stop_reason):
    return {"content": [{"type": "text", "text": "Hi"}], "stop_reason": stop_reason}


class Policy(PolicyHarness):
    """A policy server whose model server always gives `reply`. `states` answer /is_paused."""

    def __init__(self, root, reply, states, **options):
        self.paths = []
        self._reply = reply
        self._states = iter(states)
        super().__init__(root, httpx.MockTransport(self._respond), **options)

    def _respond(self, request):
        self.paths.append(request.url.path)
        if request.url.path == "/is_paused":
            state = next(self._states)
            return httpx.Response(502 if state is None else 200, json={"is_paused": state})
        if request.url.path == "/detokenize":
            tokens = json.loads(request.content)["tokens"]
            return httpx.Response(200, json={"prompt": "".join(PIECES[one] for one in tokens)})
        return httpx.Response(200, json=self._reply)

    async def keeps_reply(self):
        path = MESSAGES if "content" in self._reply else RESPONSES
        headers = {wire.ROLLOUT: f"p{len(self.paths)}_g0"}
        response = await self.call(headers, path=path, model="policy")
        assert response.is_success or wire.GENERATION_ABORTED in response.text
        return response.is_success


@pytest.mark.parametrize("pause_routes", [None, "vllm"])
@pytest.mark.parametrize(
    ("reply", "is_finished"),
    [
        (with_tokens(0, 1, 2), True),
        (with_tokens(0, 1), False),
        (with_tokens(0, 1, 3), False),
        (with_tokens(), False),
        (CUT | {"output": OUTPUT}, True),
        (message("max_tokens"), True),
        (message("stop_sequence"), True),
        (message(None), False),
        (COMPLETED, None),
        (CUT | {"output": []}, None),
        (message("end_turn"), None),
    ],
)
async def test_a_pause_discards_no_reply_that_shows_its_end(
    tmp_path, reply, is_finished, pause_routes
):
    policy = Policy(tmp_path, reply, [True], pause_routes=pause_routes)
    expected = pause_routes is None if is_finished is None else is_finished
    assert await policy.keeps_reply() == expected


@pytest.mark.parametrize(
    ("reply", "states", "kept"),
    [
        (COMPLETED, [], [True] * 3),
        (message("end_turn"), [], [True] * 3),
        (with_tokens(0, 1), [None], [True] * 3),
        (with_tokens(0, 1), [False, None, True], [True, True, False]),
    ],
)
async def test_only_a_vllm_that_answers_is_asked_for_its_pauses(tmp_path, reply, states, kept):
    policy = Policy(tmp_path, reply, states)
    assert [await policy.keeps_reply() for _ in kept] == kept
    assert policy.paths.count("/is_paused") == len(states)
