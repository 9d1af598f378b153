"""Strict reading of data that somebody else wrote: configuration, messages, manifests; and of
values that somebody else hands over to be written.

Plain cattrs turns "300", 1.9 and True into numbers and drops unknown keys; here every value has
to have its own type, and every bad key is named at once. A snapshot has hundreds of thousands of
records, nearly all of them right: msgspec takes those, and whatever it refuses cattrs looks at
(specs/adr/0026).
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
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import attrs
import cattrs
import msgspec
from cattrs.errors import IterableValidationNote
from cattrs.v import format_exception

from quiesce.fsm.ports.outcome import BadValue

T = TypeVar("T")
_ENCODE = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode
_DECODE = json.JSONDecoder().decode
_QUICK_ENCODE, _QUICK_DECODE = msgspec.json.Encoder().encode, msgspec.json.Decoder().decode
KEPT = "dict, list, tuple, str, int, float (finite), bool, None"
KEYS = "str, int, float (finite), bool, None"
MAX_SHOWN = 32  # letters of a value in a message
MAX_PATH = 200  # letters of a path in a message
MAX_PROBLEMS = 100  # members of one list or mapping that are named: each costs a traceback
# Of lists and dicts in each other. A JSON reader gives up at a depth that depends on its caller's:
# what is written stays far from that.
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
        """Ray pickles what an actor raises."""
        return type(self), (self.what, self.problems)


def read(kind: type[T], data: object, what: str) -> T:
    """`data` as an instance of the attrs class `kind`. Raises `BadInput` naming every bad key, and
    of long lists the first MAX_PROBLEMS members.

    what: says whose data it is, for the message ("manifest.json", "the configuration").
    """
    made: T | None = _as_declared(kind, data)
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
    """An attrs instance as plain JSON-able data (lists for tuples): the reverse of `read`."""
    return _converter().unstructure(value)


def encoded(value: Any, where: str) -> str:
    """The JSON text of a value, if nothing is lost in it (S12): a tuple is read as a list, a key
    that is a number as its text, a member of an enumeration as its value.

    Raises `BadValue` for every other value (NaN, bytes, a set, the keys 1 and "1" in one dict).
    where: what the value is, for the message; the path of keys to the culprit is put behind it.
    """
    if (text := _quickly_kept(value)) is not None:
        return text
    text = _kept(value)
    if text is None or is_too_deep(value, text):
        path, why = _culprit(value)
        raise BadValue(f"{where}: {path}" if path else where, why)
    return text


def is_too_deep(value: Any, text: str | bytes) -> bool:
    """Is a value nested more than MAX_NESTING deep? text: its JSON."""
    brackets: Any = ("[", "{") if isinstance(text, str) else (b"[", b"{")
    if sum(map(text.count, brackets)) <= MAX_NESTING:
        return False  # as nearly always
    level = [value]
    for _ in range(MAX_NESTING):
        members = (outer.values() if isinstance(outer, dict) else outer for outer in level)
        # By type first: a snapshot waits for this, and nearly all members are plain.
        level = [one for one in chain.from_iterable(members) if type(one) not in _FLAT]
        level = [one for one in level if isinstance(one, _CONTAINERS)]
        if not level:
            return False
    return True


def is_shallow(parsed: Any) -> bool:
    """Return quickly whether a value that a JSON parser made is nested no deeper than usual."""
    level = [parsed]
    for _ in range(_USUAL_NESTING):
        level = gc.get_referents(*level)  # This lists the members of a whole level in C.
        if not level:
            return True
    return False


def _quickly_kept(value: Any) -> str | None:
    """msgspec takes a fifth of the time. Return None if `json` has to decide."""
    try:
        data = _QUICK_ENCODE(value)
        if data.isascii() and (parsed := _QUICK_DECODE(data)) == value and is_shallow(parsed):
            return data.decode()
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError):
        pass
    return None


def _kept(value: Any) -> str | None:
    try:
        text = _ENCODE(value)
        read = _DECODE(text)
        return text if read == value or read == _as_read(value) else None
    except (TypeError, ValueError, RecursionError):  # no form, NaN or a circle, too deep
        return None


def _as_read(value: Any) -> Any:
    """With lists for tuples, and texts as keys. ValueError: two keys have one text."""
    if isinstance(value, list | tuple):
        return list(map(_as_read, value))
    if not isinstance(value, dict):
        return value
    read = {_text(key): _as_read(item) for key, item in value.items()}
    if len(read) < len(value):
        raise ValueError("two keys have one text")
    return read


def _text(key: Any) -> str:
    # Members of an enumeration of texts have hashes of their own.
    return str.__str__(key) if isinstance(key, str) else _ENCODE(key)


def _culprit(value: Any) -> tuple[str, str]:
    """Where the first thing is that is not kept, and what is wrong with it, in one walk."""
    path: list[object] = []
    levels: list[Iterator[tuple[object, Any]]] = [iter([("", value)])]
    while levels:
        for key, member in levels[-1]:
            path[len(levels) - 1 :] = [key]
            if len(levels) > MAX_NESTING and isinstance(member, _CONTAINERS):
                deep = f"it is nested more than {MAX_NESTING} deep, or contains itself"
                return _shown_path(path), deep
            if _comes_back(member):
                continue
            if not isinstance(member, _CONTAINERS):
                kind = f"a value of type {type(member).__name__}"
                what = repr(member) if type(member) is float else kind
                return _shown_path(path), f"{what}; only these are kept: {KEPT}"
            if isinstance(member, dict) and (why := _wrong_key(member)):
                return _shown_path(path), why
            levels.append(iter(member.items() if isinstance(member, dict) else enumerate(member)))
            break
        else:
            levels.pop()
    return "", "it does not come back from JSON as it is"


def _comes_back(value: Any) -> bool:
    """Of what has others in it: only if these are plain; deeper ones are looked at one by one."""
    if isinstance(value, _CONTAINERS):
        inside = value.values() if isinstance(value, dict) else value
        return _FLAT.issuperset(map(type, inside)) and _kept(value) is not None
    return (type(value) is str and value.isascii()) or _kept(value) is not None


def _shown_path(path: Iterable[object]) -> str:
    text = "".join(f".{key}" if isinstance(key, str) else f"[{key}]" for key in path).strip(".")
    return text if len(text) <= MAX_PATH else f"{text[:MAX_PATH]}..."


def _wrong_key(value: dict[Any, Any]) -> str | None:
    texts: dict[str, Any] = {}
    for key in value:
        if type(key) is not str and _kept({key: None}) is None:
            what = f"the key {reprlib.repr(key)} is of type {type(key).__name__}"
            return f"{what}; only these are kept: {KEYS}"
        if (other := texts.setdefault(_text(key), key)) is not key:
            return f"the keys {other!r} and {key!r} would be one"
    return None


def _as_declared(kind: Any, data: object) -> Any:
    """An instance of `kind` if `data` has every key, and nothing but what is declared. None: cattrs
    has to look at it, which knows what is wrong, and which keys may be left out."""
    if (form := _form(kind)) is None:
        return None
    try:
        msgspec.convert(data, form)
        return msgspec.convert(data, kind)
    except (msgspec.ValidationError, TypeError, ValueError, RecursionError):
        return None


@functools.cache
def _form(kind: type) -> Any:
    """`kind` as a class of msgspec, which lets unknown keys pass where it is one of attrs. None: it
    has fields of which msgspec would take more than we do."""
    try:
        return _strict_form(kind)
    except (TypeError, NameError):
        return None


def _strict_form(hint: Any) -> Any:
    """Raises TypeError, or NameError for a class that is made in a function."""
    origin, inside = get_origin(hint), get_args(hint)
    if hint in (str, int, bool, NoneType, Any, Ellipsis) or origin is Literal:
        return hint
    if origin in (tuple, dict, UnionType, Union):
        outer = Union if origin is UnionType else origin
        return outer[tuple(map(_strict_form, inside))]
    if not attrs.has(hint) or any(not _is_plain(field) for field in attrs.fields(hint)):
        raise TypeError(hint)
    hints = get_type_hints(hint)
    fields = [(field.name, _strict_form(hints[field.name])) for field in attrs.fields(hint)]
    return msgspec.defstruct(hint.__name__, fields, forbid_unknown_fields=True, gc=False)


def _is_plain(field: attrs.Attribute[Any]) -> bool:
    return field.init and field.alias == field.name and field.converter is None


@functools.cache
def _converter() -> cattrs.Converter:
    converter = cattrs.Converter(
        forbid_extra_keys=True, unstruct_collection_overrides={tuple: list}
    )
    for kind in (int, str, bool):
        converter.register_structure_hook(kind, _exact)
    converter.register_structure_hook(float, _number)
    converter.register_structure_hook_func(_is_literal, _one_of)
    converter.register_structure_hook_factory(_has_members, _members_of)
    return converter


def _has_members(kind: Any) -> bool:
    """Is it a `tuple[X, ...]` or a `dict[str, X]`?"""
    inside = get_args(kind)
    return inside[1:] == (Ellipsis,) or (get_origin(kind) is dict and inside[0] is str)


def _members_of(kind: Any, converter: cattrs.Converter) -> Callable[[Any, Any], Any]:
    """As cattrs does it, which does not stop at MAX_PROBLEMS."""
    of_mapping = get_origin(kind) is dict
    shape, name, key_kind = (Mapping, "mapping", str) if of_mapping else (Sequence, "list", int)
    member = get_args(kind)[of_mapping]
    read = converter.get_structure_hook(member)

    def members(value: Any, _: Any) -> Any:
        fits = isinstance(value, shape) and not isinstance(value, str | bytes)
        if not fits:
            raise ValueError(f"expected a {name}, got {_shown(value)}")
        made, errors = dict[Any, Any](), list[Exception]()
        for key, item in value.items() if of_mapping else enumerate(value):
            try:
                made[_exact(key, key_kind)] = read(item, member)
            except Exception as error:  # noqa: BLE001  of whatever class the member is
                error.add_note(IterableValidationNote(f"member {key!r}", key, member))
                errors.append(error)
                if len(errors) == MAX_PROBLEMS:
                    break
        if errors:
            raise cattrs.IterableValidationError("members", errors, kind)
        return made if of_mapping else tuple(made.values())

    return members


def _exact(value: Any, kind: type) -> Any:
    if type(value) is not kind:
        raise ValueError(f"expected {kind.__name__}, got {_shown(value)}")
    return value


def _number(value: Any, _: Any) -> float:
    if type(value) not in (int, float) or math.isnan(value):
        raise ValueError(f"expected a number, got {_shown(value)}")
    return float(value)


def _is_literal(kind: Any) -> bool:
    return getattr(kind, "__origin__", None) is Literal


def _one_of(value: Any, kind: Any) -> Any:
    if not any(type(value) is type(choice) and value == choice for choice in get_args(kind)):
        allowed = ", ".join(map(repr, get_args(kind)))
        raise ValueError(f"expected one of {allowed}, got {_shown(value)}")
    return value


def _shown(value: Any) -> str:
    """Short values help; a long one may be somebody's prompt, and this text may be logged."""
    text = repr(value) if isinstance(value, str | int | float | None) else ""
    return text if 0 < len(text) <= MAX_SHOWN else f"a value of type {type(value).__name__}"


def _problems(error: cattrs.BaseValidationError, kind: type) -> list[str]:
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
    where = path.strip(".")
    return f"{where}: {problem}" if where else problem


def _out_of_range(kind: type, data: Mapping[Any, Any]) -> list[str]:
    """What the validators say of each value by itself: construction stops at the first."""
    problems = []
    for attribute in attrs.fields(kind) if attrs.has(kind) else ():
        if attribute.validator is None or attribute.name not in data:
            continue
        try:
            attribute.validator(None, attribute, data[attribute.name])
        except ValueError as error:
            problems.append(str(error))
        except TypeError:
            continue  # of another type: named already
    return problems
