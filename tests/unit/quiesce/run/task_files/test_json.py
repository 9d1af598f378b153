from __future__ import annotations

import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quiesce.run.task_files import json_reader

A, B = {"id": 1, "task": "a: b"}, {"id": 2, "task": "é", "meta": {"tags": [{"x": None}]}}
LINES = f"{json.dumps(A)}\n{json.dumps(B)}\n"
LAYOUTS = {
    "lines": LINES,
    "crlf": LINES.replace("\n", "\r\n"),
    "cr": LINES.replace("\n", "\r"),
    "blank lines": "\n" + LINES.replace("\n", "\n  \n"),
    "no final newline": LINES.strip(),
    "no newlines": LINES.replace("\n", ""),
    "commas": LINES.replace("\n", ",\n"),
    "joined files": f"\ufeff{json.dumps(A)}\n\ufeff{json.dumps(B)}\n",
    "array": json.dumps([A, B]),
    "indented array": json.dumps([A, B], indent=2),
    "array with a trailing comma": json.dumps([A, B])[:-1] + ",]",
    "task after an array": f"{json.dumps([A])}\n{json.dumps(B)}",
    "indented objects": json.dumps(A, indent=2) + "\n" + json.dumps(B, indent=2),
    "wrapper": json.dumps({"version": 1, "data": [A, B], "meta": {"n": [2]}}, indent=2),
}


@pytest.mark.parametrize("name", ["t.jsonl", "t.json", "t.csv", "t"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_tasks_under_any_name(files, layout, name) -> None:
    assert files.read(name, LAYOUTS[layout]) == [A, B]


@pytest.mark.parametrize(
    ("content", "places"),
    [
        ('{"a":1}\n\n{"a":NaN}\n{\n"a":3}\n{"a":4}', ["line 1", "line 3", "line 4", "line 6"]),
        ('[\r\n"a",\r\n\r\n"b"]', ["line 2", "line 4"]),
        ('["a","b","c"]', ["line 1", "line 1, task 2", "line 1, task 3"]),
    ],
)
def test_a_task_records_its_starting_line(files, content, places) -> None:
    assert files.places("t.jsonl", content) == places


@pytest.mark.parametrize("content", ['"a, b"\n"c"\n', '["a, b", "c"]', '{"tasks":["a, b","c"]}'])
def test_a_bare_string_is_the_task_field(files, content) -> None:
    assert files.read("t.json", content) == [{"task": "a, b"}, {"task": "c"}]


@pytest.mark.parametrize("template", ["%s\n", "[%s]"])
@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("[NaN]", [float("nan")]),
        ('"NaN"', "NaN"),
        ("-Infinity", float("-inf")),
        ("123456789012345678901234567890", 123456789012345678901234567890),
        (r'"\ud83d\ude00 \u003a \\ud83d"', "😀 : \\ud83d"),
        ('"a\u2028b\x85c"', "a\u2028b\x85c"),
    ],
)
def test_values_are_those_of_pythons_json(files, template, text, value) -> None:
    tasks = files.read("t.jsonl", template % f'{{"id":1,"v":{text}}}')
    assert repr(tasks) == repr([{"id": 1, "v": value}])


@pytest.mark.parametrize("template", ['{"a":0}\n%s\n{"a":0}\n', '[{"a":0},\n%s,\n{"a":0}]'])
@pytest.mark.parametrize(
    ("bad", "cause"),
    [
        ('{"a":1,"a":2}', "'a' appears twice"),
        ('{"a":[{"b":1,"b":2}]}', "'b' appears twice"),
        (r'{"a":1,"a":"\u003a"}', "'a' appears twice"),
        ('{"a":1e999}', "too large"),
        (r'{"a":"\ud83d"}', "half of a character"),
        ("{'a': 1}", "json.dumps"),
        ('{"a":1,}', "comma"),
        ("// note", "comments"),
        ('{"a":"open}', "Close the string"),
        ("null", "object or a string"),
        ("12", "object or a string"),
        ("\0\0\0", "NUL"),
        pytest.param('{"a":' + "[" * 500_000 + "]" * 500_000 + "}", "nested", id="deep"),
    ],
)
def test_a_bad_task_is_reported_with_its_line(files, template, bad, cause) -> None:
    message = files.error("t.jsonl", template % bad)
    assert message.startswith("line 2:")
    assert cause in message


@pytest.mark.parametrize("content", ['{"a":1}\n{"a":"x', '["a",\n"b"', '["a",\n'])
def test_a_truncated_file_is_an_error(files, content) -> None:
    assert files.error("t.json", content).startswith("line 2: The file ends")


@pytest.mark.parametrize(
    ("name", "whole", "key"),
    [
        ("t.jsonl", {"data": [A, B]}, "data"),
        ("t.json", {"name": "set", "examples": [A, B]}, "examples"),
        ("t.json", {"train": [A, B], "test": [B]}, "train"),
        ("t.json", {"data": [A, B] * 600, "question": "Sum them."}, "data"),
    ],
)
def test_flags_resolve_an_object_that_may_be_a_wrapper(files, name, whole, key) -> None:
    content = json.dumps(whole)
    message = files.error(name, content)
    assert f"--tasks-key {key}" in message
    assert "--format jsonl" in message
    assert files.read(name, content, f"--tasks-key {key}") == whole[key]
    assert files.read(name, content, "--format jsonl") == [whole]


@pytest.mark.parametrize("name", ["t.json", "t.jsonl"])
@pytest.mark.parametrize(
    "whole",
    [
        {"task": {"0": "a", "1": "b"}},
        {"prompt": {"0": "a", "1": "b"}, "answer": {"0": 1, "1": 2}},
        {"prompt": ["a", "b"], "answer": [1, 2]},
        {"q1": A, "q2": B},
        {"0": "a", "1": "b"},
        {"columns": ["task"], "data": [["a"]]},
    ],
)
def test_a_table_stored_as_one_object_is_not_taken_for_a_task(files, name, whole) -> None:
    assert "--format jsonl" in files.error(name, json.dumps(whole))


@pytest.mark.parametrize(
    "task",
    [
        A,
        {"messages": [{"role": "user"}]},
        {"messages": [{"role": "user"}], "tools": [{"name": "sql"}]},
        {"prompt": [{"role": "user"}]},
        {"id": 1, "tags": ["a"]},
    ],
)
def test_a_single_object_is_one_task(files, task) -> None:
    assert files.read("t.json", json.dumps(task, indent=1)) == [task]


@pytest.mark.parametrize("nested", [{"rows": [A, B]}, {"q1": A, "q2": B}])
def test_tasks_nested_deeper_in_a_wrapper_are_not_taken_for_one(files, nested) -> None:
    message = files.error("t.json", json.dumps({"version": 1, "data": nested}))
    assert "write the tasks as a list" in message


def test_tasks_may_have_a_list_named_data(files) -> None:
    task = {"data": [A], "question": "Sum them."}
    assert files.read("t.jsonl", f"{json.dumps(task)}\n" * 2) == [task, task]


def test_a_wrong_tasks_key_is_an_error(files) -> None:
    assert "no list named 'rows'" in files.error("t.json", '{"data":["a"]}', "--tasks-key rows")


def test_several_arrays_are_only_joined_on_request(files) -> None:
    content = '[{"role":"user"}]\n[{"role":"tool"}]\n'
    assert "--format json" in files.error("t.jsonl", content)
    assert files.read("t.jsonl", content, "--format json") == [{"role": "user"}, {"role": "tool"}]


def test_a_very_long_line_is_read(files) -> None:
    tasks = [A, {"task": "x" * 3_000_000}, B]
    content = "".join(f"{json.dumps(task)}\n" for task in tasks)
    assert files.read("t.jsonl", content) == tasks
    assert files.places("t.jsonl", content) == ["line 1", "line 2", "line 3"]


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text() | st.floats(-1e300, 1e300),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)


@settings(suppress_health_check=list(HealthCheck), deadline=None, max_examples=50)
@given(values=st.lists(VALUES, min_size=1), block=st.integers(1, 50), escape=st.booleans())
def test_block_boundaries_do_not_change_values(files, monkeypatch, values, block, escape) -> None:
    monkeypatch.setattr(json_reader, "_BLOCK_SIZE", block)
    tasks = [{"v": value} for value in values]
    assert files.read("t.json", json.dumps(tasks, ensure_ascii=escape, indent=1)) == tasks
    lines = "".join(json.dumps(task, ensure_ascii=escape) + "\n" for task in [A, *tasks])
    assert files.read("t.jsonl", lines) == [A, *tasks]


def test_a_benchmarks_canary_is_metadata(files):
    content = '{"canary": "Do not train on this.", "examples": [{"input": "1+1"}]}'
    assert files.read("t.json", content) == [{"input": "1+1"}]
    assert len(files.read("t.jsonl", f"{content}\n" * 2)) == 2
