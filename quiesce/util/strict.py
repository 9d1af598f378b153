"""Strict parsing of configuration, messages and manifests, and lossless encoding as JSON.

By default, cattrs converts "300", 1.9 and True to numbers and drops unknown keys. Here every value
must have its declared type, and all bad keys are reported at once. A snapshot has hundreds of
thousands of records, nearly all valid, so msgspec parses them first and cattrs examines only what
msgspec rejects.
"""

from __future__ import annotations

import functools
import gc
import json
import math
import reprlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import attrs
import cattrs
import msgspec
from cattrs.errors import IterableValidationNote
from cattrs.v import format_exception

from quiesce.util.errors import BadValue

_ENCODE = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode
_DECODE = json.JSONDecoder().decode
_QUICK_ENCODE, _QUICK_DECODE = msgspec.json.Encoder().encode, msgspec.json.Decoder().decode
_VALUE_TYPES = "dict, list, tuple, str, int, float (finite), bool, None"
_KEY_TYPES = "str, int, float (finite), bool, None"
MAX_SHOWN = 32  # characters of a value in a message
MAX_PATH = 200  # characters of a path in a message
MAX_PROBLEMS = 100  # bad members reported per list or mapping; each costs a traceback
# The limit for nested lists and dicts. A JSON parser fails at a depth that depends on its caller's
# stack, so written values stay far below that.
MAX_NESTING = 500
_USUAL_NESTING = 32
_FLAT = frozenset({str, int, float, bool, NoneType})
_CONTAINERS = (dict, list, tuple)


class BadInput(ValueError):
    """Data has the wrong shape. `problems` has a line for every bad key."""

    def __init__(self, what: str, problems: list[str]) -> None:
        super().__init__(f"{what}: " + "; ".join(problems))
        self.what, self.problems = what, problems

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickling, which Ray applies to the errors that an actor raises."""
        return type(self), (self.what, self.problems)


def read[T](kind: type[T], data: object, what: str) -> T:
    """Convert `data` to an instance of the attrs class `kind`.

    Args:
        what: Names the data in the error message, such as "manifest.json".

    Raises:
        BadInput: The data is invalid. It names every bad key, and up to `MAX_PROBLEMS` members of
            each list.
    """
    made: T | None = _convert_fast(kind, data)
    if made is not None:
        return made
    if not isinstance(data, Mapping):
        raise BadInput(what, [f"expected a mapping, got {type(data).__name__}"])
    try:
        return _converter().structure(dict(data), kind)
    except cattrs.BaseValidationError as error:
        problems = _problems(error, kind) + _out_of_range(kind, data)
        raise BadInput(what, list(dict.fromkeys(problems))) from None
    except (TypeError, ValueError) as error:
        raise BadInput(what, [str(error)]) from None


def write(value: Any) -> Any:
    """Convert an attrs instance to plain JSON data, with lists for tuples. This reverses `read`."""
    return _converter().unstructure(value)


def prepare(*kinds: type) -> None:
    """Generate the code that reads and writes these classes now, instead of at their first use."""
    for kind in kinds:
        _strict_struct(kind)
        _converter().get_structure_hook(kind)
        _converter().get_unstructure_hook(kind)


def encoded(value: Any, where: str) -> str:
    """Return the value as JSON text, provided that no information is lost (S12).

    A tuple reads back as a list, a numeric key as a string, and an enum member as its value.

    Args:
        where: Names the value in the error message. The path to the bad member is appended.

    Raises:
        BadValue: JSON cannot hold the value, such as NaN, bytes, a set, or a dict with both the
            keys 1 and "1".
    """
    if (text := _encode_fast(value)) is not None:
        return text
    text = _encode_lossless(value)
    if text is None or is_too_deep(value, text):
        path, why = _first_bad_member(value)
        raise BadValue(f"{where}: {path}" if path else where, why)
    return text


def is_too_deep(value: Any, text: str | bytes) -> bool:
    """Return whether the value, whose JSON is `text`, is nested more than `MAX_NESTING` deep."""
    brackets: Any = ("[", "{") if isinstance(text, str) else (b"[", b"{")
    if sum(map(text.count, brackets)) <= MAX_NESTING:
        return False  # the common case
    level = [value]
    for _ in range(MAX_NESTING):
        members = (outer.values() if isinstance(outer, dict) else outer for outer in level)
        # Filter by exact type first for speed: a save is waiting, and most members are scalars.
        level = [member for member in chain.from_iterable(members) if type(member) not in _FLAT]
        level = [member for member in level if isinstance(member, _CONTAINERS)]
        if not level:
            return False
    return True


def is_shallow(parsed: Any) -> bool:
    """Return quickly whether a parsed JSON value is nested less than `_USUAL_NESTING` deep."""
    level = [parsed]
    for _ in range(_USUAL_NESTING):
        level = gc.get_referents(*level)  # This lists the members of a whole level in C.
        if not level:
            return True
    return False


def _encode_fast(value: Any) -> str | None:
    """Encode with msgspec, which takes a fifth of the time, or return None to let `json` decide."""
    try:
        data = _QUICK_ENCODE(value)
        if data.isascii() and (parsed := _QUICK_DECODE(data)) == value and is_shallow(parsed):
            return data.decode()
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError):
        pass
    return None


def _encode_lossless(value: Any) -> str | None:
    """Return the value as JSON text, or None if it would not survive the round trip."""
    try:
        text = _ENCODE(value)
        read = _DECODE(text)
        return text if read == value or read == _after_round_trip(value) else None
    except (TypeError, ValueError, RecursionError):  # an unsupported type, NaN, a cycle, too deep
        return None


def _after_round_trip(value: Any) -> Any:
    """Return the value as it reads back from JSON, with lists for tuples and strings as keys.

    Raises:
        ValueError: Two keys become the same string.
    """
    if isinstance(value, list | tuple):
        return list(map(_after_round_trip, value))
    if not isinstance(value, dict):
        return value
    read = {_json_key(key): _after_round_trip(item) for key, item in value.items()}
    if len(read) < len(value):
        raise ValueError(
            "two keys of a dict become the same string in JSON, as 1 and '1' do. Rename one"
        )
    return read


def _json_key(key: Any) -> str:
    """Return a dict key as the string that JSON stores for it."""
    # Members of a string enum may hash differently from their values, so convert them to `str`.
    return str.__str__(key) if isinstance(key, str) else _ENCODE(key)


def _first_bad_member(value: Any) -> tuple[str, str]:
    """Return the path of the first member that JSON cannot hold, and why, in a single traversal."""
    path: list[object] = []
    levels: list[Iterator[tuple[object, Any]]] = [iter([("", value)])]
    while levels:
        for key, member in levels[-1]:
            path[len(levels) - 1 :] = [key]
            if len(levels) > MAX_NESTING and isinstance(member, _CONTAINERS):
                deep = f"it is nested more than {MAX_NESTING} deep, or contains itself"
                return _format_path(path), deep
            if _round_trips(member):
                continue
            if not isinstance(member, _CONTAINERS):
                kind = f"a value of type {type(member).__name__}"
                what = repr(member) if type(member) is float else kind
                return _format_path(path), f"{what}; a snapshot can hold only: {_VALUE_TYPES}"
            if isinstance(member, dict) and (why := _key_problem(member)):
                return _format_path(path), why
            levels.append(iter(member.items() if isinstance(member, dict) else enumerate(member)))
            break
        else:
            levels.pop()
    return "", "it would change in a round trip through JSON"


def _round_trips(value: Any) -> bool:
    """Return whether the value survives a JSON round trip.

    Return False for a container that holds other containers. The caller checks its members one by
    one.
    """
    if isinstance(value, _CONTAINERS):
        inside = value.values() if isinstance(value, dict) else value
        return _FLAT.issuperset(map(type, inside)) and _encode_lossless(value) is not None
    return (type(value) is str and value.isascii()) or _encode_lossless(value) is not None


def _format_path(path: Iterable[object]) -> str:
    """Format keys and indexes as `a.b[3]`, truncated to `MAX_PATH` characters."""
    text = "".join(f".{key}" if isinstance(key, str) else f"[{key}]" for key in path).strip(".")
    return text if len(text) <= MAX_PATH else f"{text[:MAX_PATH]}..."


def _key_problem(value: dict[Any, Any]) -> str | None:
    """Return why JSON cannot hold one of the dict's keys, or None if it can hold all."""
    texts: dict[str, Any] = {}
    for key in value:
        if type(key) is not str and _encode_lossless({key: None}) is None:
            what = f"the key {reprlib.repr(key)} is of type {type(key).__name__}"
            return f"{what}; a snapshot can hold only: {_KEY_TYPES}"
        if (other := texts.setdefault(_json_key(key), key)) is not key:
            return f"the keys {other!r} and {key!r} become the same string in JSON"
    return None


def _convert_fast(kind: Any, data: object) -> Any:
    """Convert `data` with msgspec if it has exactly the declared keys and types.

    Otherwise return None, so that cattrs can report the problems or fill in the optional keys.
    """
    if (form := _strict_struct(kind)) is None:
        return None
    try:
        msgspec.convert(data, form)
        return msgspec.convert(data, kind)
    except (msgspec.ValidationError, TypeError, ValueError, RecursionError):
        return None


@functools.cache
def _strict_struct(kind: type) -> Any:
    """Return a msgspec struct that mirrors `kind` and forbids unknown keys.

    msgspec ignores unknown keys for an attrs class. Return None if `kind` has fields for which
    msgspec would accept more than this module does.
    """
    try:
        return _strict_type(kind)
    except (TypeError, NameError):
        return None


def _strict_type(hint: Any) -> Any:
    """Return the type hint with each attrs class replaced by a struct that forbids unknown keys.

    Raises:
        TypeError: The hint is not supported.
        NameError: It refers to a class that is defined inside a function.
    """
    origin, inside = get_origin(hint), get_args(hint)
    if hint in (str, int, bool, NoneType, Any, Ellipsis) or origin is Literal:
        return hint
    if origin in (tuple, dict, UnionType, Union):
        outer = Union if origin is UnionType else origin
        return outer[tuple(map(_strict_type, inside))]
    if not attrs.has(hint) or any(not _is_plain(field) for field in attrs.fields(hint)):
        raise TypeError(hint)
    hints = get_type_hints(hint)
    fields = [(field.name, _strict_type(hints[field.name])) for field in attrs.fields(hint)]
    return msgspec.defstruct(hint.__name__, fields, forbid_unknown_fields=True, gc=False)


def _is_plain(field: attrs.Attribute[Any]) -> bool:
    """Return whether `__init__` takes the field under its own name, without a converter."""
    return field.init and field.alias == field.name and field.converter is None


@functools.cache
def _converter() -> cattrs.Converter:
    """Return the shared cattrs converter, which rejects unknown keys and inexact types."""
    converter = cattrs.Converter(
        forbid_extra_keys=True, unstruct_collection_overrides={tuple: list}
    )
    for kind in (int, str, bool):
        converter.register_structure_hook(kind, _exact)
    converter.register_structure_hook(float, _number)
    converter.register_structure_hook_func(_is_literal, _one_of)
    converter.register_structure_hook_factory(_has_members, _members_hook)
    return converter


def _has_members(kind: Any) -> bool:
    """Return whether the type is a `tuple[X, ...]` or a `dict[str, X]`."""
    inside = get_args(kind)
    return inside[1:] == (Ellipsis,) or (get_origin(kind) is dict and inside[0] is str)


def _members_hook(kind: Any, converter: cattrs.Converter) -> Callable[[Any, Any], Any]:
    """Return a cattrs hook that converts each member of a tuple or dict of the type `kind`.

    Unlike the built-in hook, it stops after `MAX_PROBLEMS` invalid members.
    """
    of_mapping = get_origin(kind) is dict
    shape, name, key_kind = (Mapping, "mapping", str) if of_mapping else (Sequence, "list", int)
    member = get_args(kind)[of_mapping]
    read = converter.get_structure_hook(member)

    def members(value: Any, _: Any) -> Any:
        fits = isinstance(value, shape) and not isinstance(value, str | bytes)
        if not fits:
            raise ValueError(f"expected a {name}, got {_describe_value(value)}")
        made, errors = dict[Any, Any](), list[Exception]()
        for key, item in value.items() if of_mapping else enumerate(value):
            try:
                made[_exact(key, key_kind)] = read(item, member)
            except Exception as error:  # noqa: BLE001  a member's class can raise anything
                error.add_note(IterableValidationNote(f"member {key!r}", key, member))
                errors.append(error)
                if len(errors) == MAX_PROBLEMS:
                    break
        if errors:
            raise cattrs.IterableValidationError("members", errors, kind)
        return made if of_mapping else tuple(made.values())

    return members


def _exact(value: Any, kind: type) -> Any:
    """Return the value, or raise ValueError unless its type is exactly `kind`."""
    if type(value) is not kind:
        raise ValueError(f"expected {kind.__name__}, got {_describe_value(value)}")
    return value


def _number(value: Any, _: Any) -> float:
    """Return an int or a float as a float. Raises ValueError for NaN or any other type."""
    if type(value) not in (int, float) or math.isnan(value):
        raise ValueError(f"expected a number, got {_describe_value(value)}")
    return float(value)


def _is_literal(kind: Any) -> bool:
    return getattr(kind, "__origin__", None) is Literal


def _one_of(value: Any, kind: Any) -> Any:
    """Return the value, or raise ValueError unless the `Literal` type `kind` lists it."""
    if not any(type(value) is type(choice) and value == choice for choice in get_args(kind)):
        allowed = ", ".join(map(repr, get_args(kind)))
        raise ValueError(f"expected one of {allowed}, got {_describe_value(value)}")
    return value


def _describe_value(value: Any) -> str:
    """Describe a value for an error message.

    Only short values are quoted, because a long one may be a prompt and the message may be logged.
    """
    text = repr(value) if isinstance(value, str | int | float | None) else ""
    return text if 0 < len(text) <= MAX_SHOWN else f"a value of type {type(value).__name__}"


def _problems(error: cattrs.BaseValidationError, kind: type) -> list[str]:
    """Flatten a cattrs error into one `path: problem` message for each bad key."""
    known = ", ".join(a.name for a in attrs.fields(kind)) if attrs.has(kind) else ""

    def shown(problem: BaseException, expected: type | None) -> str:
        if isinstance(problem, cattrs.ForbiddenExtraKeysError):
            extra = ", ".join(sorted(map(repr, problem.extra_fields))[:MAX_PROBLEMS])
            return f"unknown key {extra} (known: {known})"
        if isinstance(problem, (ValueError, TypeError)) or type(problem) is Exception:
            return str(problem)
        return format_exception(problem, expected)

    lines = cattrs.transform_error(error, path="", format_exception=shown)
    return [_with_path(*line.rsplit(" @ ", 1)) for line in lines]


def _with_path(problem: str, path: str) -> str:
    """Prefix the message with the path of the bad key, if there is one."""
    where = path.strip(".")
    return f"{where}: {problem}" if where else problem


def _out_of_range(kind: type, data: Mapping[Any, Any]) -> list[str]:
    """Return a message for each value in `data` that a validator of the class `kind` rejects.

    The validators run one by one, because the constructor stops at the first failure.
    """
    problems = []
    for attribute in attrs.fields(kind) if attrs.has(kind) else ():
        if attribute.validator is None or attribute.name not in data:
            continue
        try:
            attribute.validator(None, attribute, data[attribute.name])
        except ValueError as error:
            problems.append(str(error))
        except TypeError:
            continue  # the wrong type has already been reported
    return problems
