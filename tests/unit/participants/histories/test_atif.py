"""Export of conversations as ATIF. In tests/environments, Harbor validates these documents too."""

import json

import pytest
from attrs import evolve

from quiesce.participants.histories.atif import token_metrics, trajectory
from quiesce.participants.histories.conversation import conversation
from tests.unit.participants.histories.sample_histories import history_of, model_call, says
from tests.unit.participants.histories.support import calling, interleaved


def steps():
    return trajectory(conversation(interleaved()), "agent", None)["steps"]


def test_results_go_to_the_step_of_their_own_conversation():
    _, _, first, _, sub_agent, *_ = steps()
    assert first["observation"]["results"] == [
        {"source_call_id": "c1", "content": "bad"},
        {"source_call_id": "c0", "content": "one"},
    ]
    assert "observation" not in sub_agent


def test_arguments_that_are_not_a_json_object_are_preserved_as_text():
    good, bad = steps()[2]["tool_calls"]
    assert good["arguments"] == {"n": 1}
    assert (bad["arguments"], bad["extra"]) == ({}, {"raw_arguments": "{oops"})


def test_copied_context_and_orphaned_tool_results_are_marked():
    *_, copied, orphan, reply = steps()
    assert (copied["is_copied_context"], "is_copied_context" in reply) == (True, False)
    assert (orphan["source"], orphan["extra"]) == ("user", {"role": "tool"})


def test_a_turn_has_the_tokens_of_its_first_choice_unless_they_are_missing():
    row = {
        "prompt_token_ids": [1, 2],
        "prompt_lengths": [2],
        "token_ids": [7, 8, 9],
        "choice_lengths": [2, 1],
        "logprobs": [-0.1, -0.2, -9999.0],
        "nonfinite_at": [2],
        "missing": "",
    }
    rows = [row, row | {"nonfinite_at": [0]}, row | {"missing": "token_ids"}]
    journal = interleaved().journal
    entries = tuple(evolve(entry, row=str(entry.number)) for entry in journal.entries)
    history = evolve(
        interleaved(),
        journal=evolve(journal, entries=entries),
        rows=dict(zip("123", rows, strict=True)),
    )
    ids = {"prompt_token_ids": [1, 2], "completion_token_ids": [7, 8]}
    assert token_metrics(history) == {1: ids | {"logprobs": [-0.1, -0.2]}, 2: ids}


@pytest.mark.parametrize("ids", [("c0",), ("c0", "c1"), (None, None)])
def test_a_masked_old_result_is_not_the_observation_of_a_call_with_the_same_id(ids):
    def results(text):
        return [says("tool", text, tool_call_id=call_id) for call_id in ids]

    start = says("user", "Go.")
    first, second = (calling(*[json.dumps({"n": n})] * len(ids)) for n in (1, 2))
    calls = [
        model_call([start], {"choices": [{"message": first}]}),
        model_call([start, first, *results("old")], {"choices": [{"message": second}]}),
        model_call([start, first, *results("[masked]"), second, *results("new")], "Done."),
    ]
    step = trajectory(conversation(history_of(calls)), "agent", None)["steps"][2]
    assert [result["content"] for result in step["observation"]["results"]] == ["new"] * len(ids)


def test_lone_surrogates_are_replaced():
    history = history_of([model_call([says("user", "\udcff \ud83d")], "Hm.")], result={"\udcff": 1})
    document = trajectory(conversation(history), "agent", None)
    assert document["steps"][0]["message"] == "\ufffd \ufffd"
    assert document["extra"]["result"] == {"\ufffd": 1}
