"""A history shown as a conversation: each message appears once, and no new one is omitted."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest
from attrs import evolve
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.models.apis import APIS
from quiesce.models.apis.api import (
    Generation,
    ModelApi,
    ToolCall,
)
from quiesce.models.apis.requests import Request
from quiesce.models.apis.sse import event_of
from quiesce.participants.histories.conversation import (
    NO_JOURNAL,
    NO_REQUESTS,
    Turn,
    conversation,
    tokens,
)
from quiesce.participants.histories.history import History
from quiesce.replay.steps import step
from quiesce.storage.journal.journal import REPLY, SUPPLIED, Beginning, Event, Failure, Fork
from quiesce.storage.journal.program_journal import SHELL, ProgramJournal
from quiesce.util.reply import Reply
from tests.fresh import REPOSITORY
from tests.unit.participants.histories.sample_histories import (
    CHAT,
    history_of,
    model_call,
    played,
    says,
    tool_call,
)

SYSTEM, ASKS = says("system", "Be brief."), says("user", "How much?")
LONG = "a line of what the tool printed\n" * 4
WITH_TOOLS = ("chat completions", "responses", "messages")


def turns(*calls: dict[str, Any]) -> list[Turn]:
    return conversation(history_of(calls))["turns"]


def heard(turn: Turn) -> list[tuple[str, str]]:
    return [(one["role"], one["text"]) for one in turn["messages"] or ()]


def stream(*events: Any) -> bytes:
    return b"".join(map(event_of, events))


def test_a_loop_on_real_servers_is_shown_turn_by_turn(tmp_path: Path) -> None:
    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        messages = [SYSTEM, says("user", step(lambda text: text.upper())(task["question"]))]
        for _ in range(2):
            body = {"messages": messages, "tools": [{"function": {"name": "price"}}]}
            reply = (await http.post(f"http://policy{CHAT}", json=body)).json()
            messages += [reply["choices"][0]["message"], says("tool", "5", tool_call_id="a")]
        return {"reward": 1.0}

    history = played(tmp_path, loop, [ToolCall("price", item="tea"), "It is 5."])
    told = conversation(history)
    assert json.loads(json.dumps(told)) == told
    assert (told["task"], told["result"]) == ({"question": "How much?"}, {"reward": 1.0})
    assert [(call["kind"], call["result"]) for call in told["setup"]] == [("step", '"HOW MUCH?"')]
    first, second = told["turns"]
    assert heard(first) == [("system", "Be brief."), ("user", "HOW MUCH?")]
    assert first["reply"][0]["tool_calls"][0]["arguments"] == '{"item": "tea"}'
    assert (first["tools"], second["tools"]) == (["price"], None)
    assert (heard(second), second["continues"], second["dropped"]) == ([("tool", "5")], 1, 0)
    assert (second["reply"][0]["text"], second["stop"]) == ("It is 5.", "stop")
    assert second["at_s"] >= first["took_s"] > 0
    assert told["tokens"] == tokens(history) == {"prompt": 2, "generated": 5}


@pytest.mark.parametrize("streamed", [False, True])
@pytest.mark.parametrize("api", APIS, ids=lambda api: api.name)
def test_the_requests_and_replies_of_each_api_are_parsed(api: ModelApi, streamed: bool) -> None:
    calls = [ToolCall("add", n=1)] if api.name in WITH_TOOLS else []
    generation = Generation(1, "model", "one two", calls)
    reply = stream(*api.events(generation)) if streamed else api.reply(generation)
    history = history_of([model_call({api.prompt: "Go."}, reply, api.path)])
    (turn,) = conversation(history)["turns"]
    (said,) = turn["reply"]
    assert [text for _, text in heard(turn)] == ["Go."]
    assert said["text"] == "one two"
    named = [(call["name"], call["arguments"]) for call in said["tool_calls"]]
    assert named == [("add", '{"n": 1}')] * len(calls)
    assert tokens(history)["generated"] == len(generation.ids)


def test_reasoning_and_arguments_are_joined_from_their_pieces() -> None:
    deltas = [
        {"reasoning_content": "Let me "}, {"reasoning_content": "add."},
        {"tool_calls": [{"index": 0, "id": "a", "function": {"name": "add", "arguments": "{"}}]},
        {"tool_calls": [{"index": 0, "function": {"arguments": "}"}}]},
    ]  # fmt: skip
    of_chat = stream(*({"choices": [{"delta": delta}]} for delta in deltas))
    of_messages = stream(
        {"type": "message_start", "message": {"usage": {"input_tokens": 2, "output_tokens": 1}}},
        {"index": 0, "content_block": {"type": "thinking"}},
        *({"index": 0, "delta": {"thinking": piece}} for piece in ("Let me ", "add.")),
        {"index": 1, "content_block": {"type": "tool_use", "id": "a", "name": "add", "input": {}}},
        *({"index": 1, "delta": {"partial_json": piece}} for piece in "{}"),
        {"usage": {"output_tokens": 9, "cache_read_input_tokens": 30}},
    )
    first, second = turns(model_call([ASKS], of_chat), model_call([ASKS], of_messages))
    assert first["reply"] == second["reply"]
    assert first["reply"][0]["reasoning"] == "Let me add."
    assert first["reply"][0]["tool_calls"] == [{"id": "a", "name": "add", "arguments": "{}"}]
    assert first["tokens"] == {"prompt": None, "generated": None}
    assert second["tokens"] == {"prompt": 32, "generated": 9}


def test_anthropics_results_are_tool_messages_and_moved_cache_marks_change_nothing() -> None:
    use = {"type": "tool_use", "id": "a", "name": "add", "input": {"n": 1}}
    marked = says("user", [{"type": "text", "text": "How much?", "cache_control": {}}])
    result = says("user", [{"type": "tool_result", "tool_use_id": "a", "content": "2"}])
    requests = [marked], [ASKS, says("assistant", [use]), result]
    first, second = turns(
        *(model_call({"system": "Hi.", "messages": m}, {"content": [use]}) for m in requests)
    )
    assert heard(first) == [("system", "Hi."), ("user", "How much?")]
    assert (heard(second), second["dropped"]) == ([("tool", "2")], 0)
    assert second["messages"][0]["answers"] == "a"


@pytest.mark.parametrize("stored", [False, True])
def test_responses_api_turns_continue_by_items_or_by_previous_response_id(stored: bool) -> None:
    output = [
        {"type": "reasoning", "summary": [{"text": "Hm."}]},
        {"type": "function_call", "call_id": "a", "name": "add", "arguments": "{}"},
    ]
    result = {"type": "function_call_output", "call_id": "a", "output": "2"}
    more = {"input": [result], "previous_response_id": "r"}
    requests = {"input": "How much?"}, more if stored else {"input": [ASKS, *output, result]}
    reply = {"id": "r", "output": output}
    first, second = turns(
        *(model_call({"instructions": "Hi."} | one, reply, "/v1/responses") for one in requests)
    )
    assert first["reply"][0]["reasoning"] == "Hm."
    assert (heard(second), second["continues"], second["dropped"]) == ([("tool", "2")], 1, 0)


def test_a_plain_text_prompt_shows_only_the_appended_text() -> None:
    prompts = "Rules.\nQ: 1\nA:", "Rules.\nQ: 1\nA: one\nQ: 2\nA:", "Rules.\nQ: 3\nA:"
    reply = {"choices": [{"text": " one"}]}
    _, second, third = turns(*(model_call({"prompt": p}, reply, "/completions") for p in prompts))
    assert (heard(second), second["dropped"]) == ([("prompt", "\nQ: 2\nA:")], 0)
    assert (heard(third), third["dropped"]) == ([("prompt", "Q: 3\nA:")], 4)


def test_token_ids_are_shown_only_where_an_api_has_no_text() -> None:
    ids = {"choices": [{"token_ids": [3, 4]}]}
    first, second, empty = turns(
        model_call({"token_ids": [1, 2]}, stream(ids), "/generate"),
        model_call({"token_ids": [1, 2, 3, 4, 5]}, ids, "/generate"),
        model_call([ASKS], {"choices": [{"message": {"content": ""}, "token_ids": [0]}]}),
    )
    assert [turn["reply"][0]["text"] for turn in (first, second, empty)] == ["3 4 ", "3 4 ", ""]
    assert heard(second) == [("prompt", "5 ")]


def test_sub_agents_continue_from_their_own_turns() -> None:
    other = [says("user", "Search.")]
    told = turns(
        model_call([SYSTEM, ASKS], "I ask."),
        model_call(other, "Where?"),
        model_call([SYSTEM, ASKS, says("assistant", "I ask."), says("user", "Wait.")], "Yes."),
        model_call([*other, says("assistant", "Where?"), says("user", "Here.")], "Found."),
    )
    assert [turn["continues"] for turn in told] == [None, None, 1, 2]
    assert list(map(heard, told[2:])) == [[("user", "Wait.")], [("user", "Here.")]]


def test_dropped_messages_are_detected_and_a_repeated_message_still_counts_as_new() -> None:
    left, wall = says("assistant", "left"), says("user", "A wall.")
    told = turns(
        model_call([SYSTEM, ASKS, left, wall], "left"),
        model_call([SYSTEM, left, wall], "left"),
        model_call([SYSTEM, says("user", "So far: walls."), says("assistant", "up"), wall], "up"),
    )
    assert (heard(told[1]), told[1]["dropped"]) == ([("user", "A wall.")], 1)
    assert [text for _, text in heard(told[2])] == ["So far: walls.", "up", "A wall."]


def test_a_loop_without_a_history_shows_each_observation() -> None:
    told = turns(*(model_call([SYSTEM, says("user", seen)], "up") for seen in "aba"))
    assert [(heard(turn), turn["continues"]) for turn in told[1:]] == [
        ([("user", "b")], 1),
        ([("user", "a")], 2),
    ]


def test_a_tool_result_repeated_in_a_message_is_marked() -> None:
    messages = [ASKS, says("assistant", "Look."), says("user", f"Output: {LONG}Go on.")]
    _, second = turns(
        model_call([ASKS], "Look."), tool_call({}, {"out": LONG}), model_call(messages, "Done.")
    )
    assert second["messages"][0]["repeats"] == {"call": 2, "start": 8, "end": 7 + len(LONG)}


def test_calls_that_are_not_turns_show_their_state_and_times() -> None:
    history = history_of([
        model_call([ASKS], "", outcome=Reply(503, (), b"busy")),
        model_call([ASKS], "Look."),
        tool_call({}, b"", outcome=Failure("ReadTimeout", "late")),
        tool_call({}, b"", outcome=None, abandoned=True),
        model_call([ASKS, says("assistant", "Look."), says("user", "No.")], "", outcome=None),
    ])  # fmt: skip
    events = tuple(Event(REPLY, n, n, (10 + n * n) * 10**6, 0) for n in (1, 2, 3))
    journal = evolve(history.journal, beginning=Beginning("00", 10**7, 10**6), events=events)
    told = conversation(evolve(history, journal=journal))
    (failed,), (turn,) = told["setup"], told["turns"]
    assert (failed["state"], failed["status"], failed["messages"]) == ("failed", 503, [])
    assert (heard(turn), turn["at_s"], turn["took_s"]) == ([("user", "How much?")], 1, 3)
    calls = [(call["state"], call["at_s"], call["took_s"]) for call in turn["calls"]]
    assert calls == [("failed", 4, 5), ("abandoned", 9, None), ("open", 9, None)]
    assert [one["text"] for one in turn["calls"][-1]["messages"]] == ["No."]
    assert (told["began"], told["took_s"]) == ("1970-01-01T00:00:01+00:00", 9)


def test_a_fork_shows_its_parent_its_shared_turns_and_its_supplied_reply() -> None:
    reply = {"choices": [{"text": "up"}], "usage": {"prompt_tokens": 3, "completion_tokens": 1}}
    action = Reply(200, (SUPPLIED,), json.dumps(reply).encode())
    history = history_of([
        model_call([ASKS], reply, row="child/shared-1"),
        model_call([ASKS], "", outcome=action, no_turn=True),
    ])  # fmt: skip
    journal = evolve(history.journal, forks=(Fork("p1", 1, 1, "00"),))
    told = conversation(evolve(history, journal=journal))
    assert told["forks"] == [{"parent": "p1", "turns": 1}]
    assert [(t["shared"], t["given"]) for t in told["turns"]] == [(True, False), (False, True)]
    assert told["tokens"] == {"prompt": 3, "generated": 1}


def test_a_program_shows_its_requests_and_the_output_of_its_commands() -> None:
    talk, messages = ProgramJournal(History(rollout_id="p").journal), [ASKS]
    reply = Reply(200, (), json.dumps({"content": [{"type": "text", "text": "ls"}]}).encode())
    for _ in range(2):
        request = Request.of("/v1/messages", {"system": "Hi.", "messages": messages})
        talk.settle(talk.add_model_call("policy", request, nested=False), reply, 0, row="row")
        command = talk.issue(SHELL, "RUN", "", "", model=False)
        talk.settle(command, Reply(200, (), b"1 2\na\n2 2\nb\nx 1\n3"), 0)
        messages = [*messages, says("assistant", "ls"), says("user", "a b")]
    first, second = conversation(History(rollout_id="p", journal=talk.record()))["turns"]
    assert heard(first) == [("system", "Hi."), ("user", "How much?")]
    assert (heard(second), second["at_s"]) == ([("user", "a b")], 0)
    (command,) = first["calls"]
    assert (command["kind"], command["status"], command["result"]) == ("command", 3, "a\nb\n")


def test_images_and_base64_are_replaced_by_placeholders() -> None:
    data = base64.b64encode(bytes(range(256)) * 6).decode()
    parts = [
        {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}},
        {"type": "image", "source": {"type": "base64", "media_type": "image/gif", "data": data}},
        {"type": "text", "text": "a" * 2000},
    ]
    (turn,) = turns(model_call([says("user", parts)], "A cat."), tool_call({}, {"png": data}))
    assert heard(turn) == [("user", f"[image: image/png]\n[image: image/gif]\n{'a' * 2000}")]
    assert turn["calls"][0]["result"] == '{"png": "[2,048 characters of base64]"}'


def test_notes_report_a_missing_journal_and_missing_or_unreadable_requests() -> None:
    assert conversation(History(rollout_id="p"))["notes"] == [NO_JOURNAL]
    told = conversation(history_of([model_call([], "Yes.") | {"request": ()}]))
    assert told["notes"] == [NO_REQUESTS]
    assert (told["turns"][0]["messages"], told["turns"][0]["reply"][0]["text"]) == (None, "Yes.")
    (note,) = conversation(history_of([model_call([], "Yes.") | {"request": (9, 0, 5)}]))["notes"]
    assert note.startswith("The requests from call 1 on cannot be read: ")


def test_an_unknown_api_is_shown_as_its_text() -> None:
    (turn,) = turns(model_call({"q": 1}, b"not JSON", "/own"))
    assert (heard(turn), turn["reply"][0]["text"]) == ([("request", '{"q": 1}')], "not JSON")


_WORDS = """choices message delta content text role type tool_calls function output usage index
    messages input prompt system token details meta_info generated_text response sglext output_ids
    assistant tool_use tool_result reasoning image response.completed message_start tools"""
WORDS = st.sampled_from(_WORDS.split())
ODD = st.recursive(
    WORDS | st.sampled_from([None, True, 7, 1.5, "\udcff"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=4),
    max_leaves=12,
)


@settings(max_examples=60, deadline=None)
@given(ODD, st.lists(ODD, max_size=3), st.sampled_from([api.path for api in APIS]))
def test_malformed_requests_and_replies_do_not_raise(
    request: Any, events: list[Any], path: str
) -> None:
    streamed = "".join(f"data: {json.dumps(event)}\n\n" for event in events).encode()
    bodies = [streamed, *(json.dumps(event).encode() for event in events)]
    history = history_of(model_call(request, body, path) for body in bodies)
    told = conversation(history)
    assert len(told["turns"]) == len(bodies)
    assert told["tokens"] == tokens(history)


def test_the_module_imports_no_server_library() -> None:
    code = """import sys, quiesce.participants.histories.conversation
assert not {"starlette", "uvicorn"} & sys.modules.keys()"""
    subprocess.run([sys.executable, "-c", code], check=True, cwd=REPOSITORY)
