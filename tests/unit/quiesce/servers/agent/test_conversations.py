"""Which requests show that a turn has crossed between runs, in each API."""

import json

import pytest

from quiesce.servers.agent import conversations
from quiesce.servers.agent.conversations import LONG_BODY_BYTES, WorkerTurns
from tests.unit.quiesce.servers.agent.talking_runs import Run, chat, marks

ASK = {"role": "user", "content": "Go on?"}
YES = {"role": "assistant", "content": "yes"}
CALL = {"role": "assistant", "content": None, "tool_calls": [{"id": "call_7", "type": "function"}]}
BLOCKS = [
    {"type": "thinking", "thinking": "Hm."},
    {"type": "text", "text": "yes"},
    {"type": "tool_use", "id": "toolu_7", "input": {}},
]
ITEMS = [
    {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "Hm."}]},
    {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "yes"}]},
    {"type": "function_call", "call_id": "call_7", "arguments": "{}"},
]
RESPONSE = {"id": "resp_7", "output": ITEMS, "text": {"format": {"type": "text"}}}


def stream(*events):
    return "".join(f"event: any\ndata: {json.dumps(it)}\n\n" for it in events) + "data: [DONE]\n\n"


def chunks(*deltas):
    return stream(*({"choices": [{"index": 0, "delta": it}]} for it in deltas))


def after(*turn, key="messages"):
    return {key: [ASK, *turn, {"role": "user", "content": "Why?"}]}


MESSAGES = {"messages": [ASK]}
EXCHANGES = {
    "chat": (MESSAGES, chat(YES), after(YES)),
    "second choice": (MESSAGES, chat(CALL, YES), after(YES)),
    "tool call": (MESSAGES, chat(CALL), after(CALL)),
    "chat stream": (MESSAGES, chunks({"content": "ye"}, {"content": "s\n"}), after(YES)),
    "streamed tool call": (MESSAGES, chunks(CALL, {"tool_calls": [{"index": 0}]}), after(CALL)),
    "anthropic": (MESSAGES, YES | {"content": BLOCKS}, after(YES | {"content": BLOCKS})),
    "anthropic stream": (
        MESSAGES,
        stream(
            {"message": {"id": "msg_7", "content": []}},
            {"index": 0, "delta": {"type": "text_delta", "text": "yes"}},
            {"index": 1, "content_block": BLOCKS[2]},
            {"index": 1, "delta": {"type": "input_json_delta", "partial_json": "{}"}},
        ),
        after(YES | {"content": BLOCKS}),
    ),
    "responses": ({"input": ASK["content"]}, RESPONSE, after(*ITEMS, key="input")),
    "responses stream": (
        {"input": [ASK]},
        stream({"response": {"output": []}}, {"delta": "yes"}, {"response": RESPONSE}),
        after(*ITEMS[1:], key="input"),
    ),
    "stored": ({"input": [ASK]}, RESPONSE, {"input": "Why?", "previous_response_id": "resp_7"}),
}


@pytest.fixture
def runs():
    worker = WorkerTurns()
    return Run(worker), Run(worker), Run(worker)


@pytest.mark.parametrize("api", EXCHANGES)
def test_only_continuing_the_turn_of_another_run_marks_both(runs, api):
    request, reply, continuation = EXCHANGES[api]
    runs[0].call(request, reply)
    runs[0].call(continuation)
    assert not any(marks(runs))
    runs[1].call(continuation)
    assert marks(runs) == [True, True, False]


@pytest.mark.parametrize(
    ("text", "own", "is_marked"),
    [("yes", "Yes!", False), ("y" * 99, f"Hm. {'y' * 99}", False), ("y" * 99, "no", True)],
)
def test_a_run_may_rewrite_its_own_reply_to_the_same_prompt(runs, text, own, is_marked):
    runs[0].call(MESSAGES, chat(YES | {"content": text}))
    runs[1].call(MESSAGES, chat(YES | {"content": own}))
    runs[1].call(after(YES | {"content": text}))
    assert marks(runs) == [is_marked, is_marked, False]


def test_a_text_that_a_run_has_received_elsewhere_is_its_own(runs):
    runs[0].call(MESSAGES, chat(YES))
    runs[1].call({"messages": [ASK, ASK]}, chat(YES))
    runs[1].call(after(YES))
    assert not any(marks(runs))


def test_an_example_is_no_turn_of_a_run_that_was_asked_its_question(runs):
    runs[0].call({"messages": [ASK, YES, ASK]}, chat(YES))
    runs[1].call(after(YES))
    assert not any(marks(runs))


def test_the_reply_of_an_untrained_model_may_be_shared(runs):
    runs[0].call(MESSAGES, chat(YES), is_turn=False)
    runs[1].call(after(YES))
    assert not any(marks(runs))


def test_a_long_conversation_is_checked_without_parsing_it_again(runs, monkeypatch):
    messages = [{"role": "system", "content": "x" * LONG_BODY_BYTES}, ASK, CALL, ASK]
    runs[0].call({"messages": messages}, chat(YES))
    runs[1].call({"messages": messages[:2]}, chat(CALL))
    decode = conversations._decode_request
    monkeypatch.setattr(conversations, "_decode_request", lambda body: decode(body[:999]))
    runs[1].call({"messages": [*messages, YES, ASK]})
    assert marks(runs) == [True, True, False]


def test_only_the_latest_turns_are_remembered(runs, monkeypatch):
    monkeypatch.setattr(conversations, "MAX_TURNS", 1)
    runs[0].call(MESSAGES, chat(YES, CALL))
    runs[1].call(after(YES))
    assert not any(marks(runs))


@pytest.mark.parametrize("body", [b"", b"\xff", b"[]", b'{"messages":[1]}', b'{"prompt":"a"}'])
def test_other_requests_are_ignored(runs, body):
    assert runs[0].conversations.note_request(body).prompt is None
