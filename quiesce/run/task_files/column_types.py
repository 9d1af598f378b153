"""Convert values to the types that --column-type gives."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from quiesce.run.task_files.json_reader import parse_json
from quiesce.run.task_files.task import ReadError, Task, excerpt
from quiesce.storage.journal.values import readable

_MISSING = frozenset({"", "nan", "na", "n/a", "null", "none"})
_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "1", "1.0"), True),
    **dict.fromkeys(("false", "no", "0", "0.0"), False),
}
_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", re.ASCII)
_WHOLE_NUMBER = re.compile(r"([-+]?\d+)(\.0*)?", re.ASCII)
_THOUSANDS_OR_FRACTION = re.compile(r"[-+]?[1-9]\d{0,2}\.\d{3}", re.ASCII)
_GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}([., '\u2019\xa0\u202f])\d{3}(\1\d{3})*", re.ASCII)


def apply_column_types(
    tasks: Iterator[Task], column_types: Mapping[str, str], decimal: str | None
) -> Iterator[Task]:
    """Yield the tasks, with the fields in `column_types` converted to their types.

    `decimal` is the value of --decimal. Raises ReadError if a value cannot be converted, or if a
    named field appears in no task at all.
    """
    unseen = set(column_types)
    task = None
    for task in tasks:
        fields = task.fields
        for name, type_name in column_types.items():
            if name not in fields:
                continue
            unseen.discard(name)
            try:
                fields[name] = _convert(fields[name], type_name, decimal)
            except (ValueError, RecursionError) as error:
                found = excerpt(_as_text(readable(fields[name])))
                raise ReadError(
                    f"Cannot read {found} in column {name!r} as {type_name}. {error}", task.where
                ) from None
        yield task
    if task is not None:
        check_columns_exist(unseen, task.fields)


def check_columns_exist(
    typed: Collection[str], names: Collection[str], line: int | None = None
) -> None:
    """Raise ReadError if a column named by --column-type (`typed`) is not in `names`."""
    for name in typed:
        if name not in names:
            raise ReadError(
                f"There is no column {name!r}. Give --column-type one of "
                f"{', '.join(map(repr, names))}.",
                line,
            )


def _convert(value: Any, type_name: str, decimal: str | None) -> Any:
    """Convert a value to the named column type. Missing values become None."""
    if type_name == "json" and not isinstance(value, str | bytes):
        return value
    if (value := readable(value)) is None:
        return None
    if type_name == "text":
        return _as_text(value)
    if not isinstance(value, str):
        # A number from JSON or Parquet is not ambiguous, whatever --decimal says.
        value, decimal = _as_text(value), "."
    text = value.strip()
    return None if text.lower() in _MISSING else _PARSERS[type_name](text, decimal)


def _as_text(value: Any) -> str:
    """Return a string unchanged, and any other value as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _normalize_number(text: str, decimal: str | None) -> str:
    """Return the number with a decimal point and without thousands separators."""
    text = text.replace("\N{MINUS SIGN}", "-")
    if decimal is None:
        if _NUMBER.fullmatch(text) and not _THOUSANDS_OR_FRACTION.fullmatch(text):
            return text
        if _NUMBER.fullmatch(re.sub(r"[.,'\u2019\s]", "", text)):
            raise ValueError(
                "The number's separators mean different things in different countries. "
                "Pass --decimal point if one and a half is 1.5, or --decimal comma if it is 1,5."
            )
    else:
        whole, mark, fraction = text.partition(decimal)
        if grouped := _GROUPED.fullmatch(whole):
            whole = whole.replace(grouped[1], "")
        number = f"{whole}.{fraction}" if mark else whole
        if "." not in whole and _NUMBER.fullmatch(number):
            return number
    raise ValueError("Correct the value, or change --column-type or --decimal.")


def _parse_int(text: str, decimal: str | None) -> int:
    # An exponent is refused: spreadsheets write long ids that way, after dropping digits.
    if whole := _WHOLE_NUMBER.fullmatch(_normalize_number(text, decimal)):
        return int(whole[1])
    raise ValueError("Write a whole number with all its digits, or use the type float.")


def _parse_float(text: str, decimal: str | None) -> float:
    value = float(_normalize_number(text, decimal))
    if math.isinf(value):
        raise ValueError("The number is too large. Use the type text.")
    return value


def _parse_bool(text: str, _decimal: str | None) -> bool:
    if text.lower() not in _BOOLEANS:
        raise ValueError("Write true, false, yes, no, 1 or 0.")
    return _BOOLEANS[text.lower()]


def _parse_json(text: str, _decimal: str | None) -> Any:
    try:
        return parse_json(text)
    except json.JSONDecodeError as error:
        raise ValueError(
            f"It is not JSON ({error}). Write it with json.dumps, or use the type text."
        ) from None


_PARSERS: dict[str, Callable[[str, str | None], Any]] = {
    "int": _parse_int,
    "float": _parse_float,
    "bool": _parse_bool,
    "json": _parse_json,
}
COLUMN_TYPES = ("text", *_PARSERS)
