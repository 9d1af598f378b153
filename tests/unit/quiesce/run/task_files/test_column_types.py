from __future__ import annotations

import pytest


def table(cell: str) -> str:
    return f"id\tv\n1\t{cell}\n"


@pytest.mark.parametrize(
    ("cell", "flags", "value"),
    [
        (" 007", "text", " 007"),
        ("", "text", ""),
        (" 007", "int", 7),
        ("12.0", "int", 12),
        ("\N{MINUS SIGN}3", "int", -3),
        ("12345678901234567890123", "int", 12345678901234567890123),
        ("1.000", "int --decimal comma", 1000),
        ("", "int", None),
        ("NaN", "float", None),
        ("0.125", "float", 0.125),
        ("1234.567", "float", 1234.567),
        ("1e-3", "float", 0.001),
        ("1.234", "float --decimal point", 1.234),
        ("1.234", "float --decimal comma", 1234.0),
        ("1,5", "float --decimal ,", 1.5),
        ("1,234.5", "float --decimal .", 1234.5),
        ("1\xa0234,5", "float --decimal comma", 1234.5),
        ("TRUE", "bool", True),
        ("no", "bool", False),
        ('{"a": [1, Infinity]}', "json", {"a": [1, float("inf")]}),
    ],
)
def test_a_cell_is_converted(files, cell, flags, value) -> None:
    [task] = files.read("t.tsv", table(cell), f"--column-type v={flags}")
    assert task == {"id": "1", "v": value}
    assert type(task["v"]) is type(value)


@pytest.mark.parametrize(
    ("cell", "flags", "advice"),
    [
        ("1.234", "float", "--decimal comma"),
        ("1,5", "float", "--decimal comma"),
        ("1.000", "int", "--decimal point"),
        ("1,5", "float --decimal point", "Correct"),
        ("1.5", "float --decimal comma", "Correct"),
        ("1_000", "int", "Correct"),
        ("inf", "float", "Correct"),
        ("#DIV/0!", "float", "Correct"),
        ("1e999", "float", "too large"),
        ("1.5", "int", "whole number"),
        ("1.23457E+15", "int", "all its digits"),
        ("maybe", "bool", "true, false"),
        ("['a']", "json", "json.dumps"),
        ('{"a":1,"a":2}', "json", "twice"),
    ],
)
def test_a_doubtful_cell_is_an_error(files, cell, flags, advice) -> None:
    message = files.error("t.tsv", table(cell), f"--column-type v={flags}")
    assert message.startswith(f"line 2: Cannot read {cell!r} in column 'v'")
    assert advice in message


def test_json_fields_are_converted_too(files) -> None:
    content = '{"id":7,"a":"2","b":1.234}\n{"id":null}\n'
    flags = "--column-type id=text --column-type a=int --column-type b=float --decimal comma"
    assert files.read("t.jsonl", content, flags) == [{"id": "7", "a": 2, "b": 1.234}, {"id": None}]


@pytest.mark.parametrize("content", [table("1"), '{"id":1,"v":1}\n'])
def test_a_misspelled_column_is_an_error(files, content) -> None:
    assert "no column 'w'" in files.error("t", content, "--column-type w=int")
