"""Digests what a call depends on besides its body or its JSON arguments.

A replay repeats those inputs. A rerun has new ids and another order of events, so it has to check.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import ModuleType
from typing import Any
from uuid import UUID

MAX_VALUES = 256  # of one input, which may be a whole data set, or contain itself
# The beginnings of headers that name no session, and may change with every restart.
_NEUTRAL_HEADERS = (
    b"accept",
    b"authorization",
    b"connection",
    b"content-",
    b"host",
    b"origin",
    b"referer",
    b"sec-websocket-",
    b"traceparent",
    b"user-agent",
    b"x-quiesce-",
    b"x-request-id",
)


def of_headers(headers: Iterable[tuple[bytes, bytes]]) -> str:
    """Return a digest of the headers by which a tool may find its session, or "" for none."""
    return _digest(
        [value for name, value in headers if not name.lower().startswith(_NEUTRAL_HEADERS)]
    )


def of_step(call: partial[Any]) -> str:
    """Return a digest of the plain values in a step's arguments, object, closure and defaults."""
    return _digest(
        [text for value in given_to(call) for text in plain_values([value, fields_of(value)])]
    )


def given_to(call: partial[Any]) -> list[object]:
    """Return a step's arguments, and its object or else its defaults and closure."""
    function: Any = call
    inputs: list[object] = []
    while isinstance(function, partial):
        inputs += [*function.args, *function.keywords.values()]
        function = function.func
    if inspect.ismethod(function):
        inputs.append(function.__self__)
    elif inspect.isfunction(function):
        inputs.extend(function.__defaults__ or ())
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                inputs.append(cell.cell_contents)
    else:
        inputs.append(function)
    return inputs


def fields_of(value: object) -> object:
    if issubclass(type(value), ModuleType | type):
        return None
    try:
        return object.__getattribute__(value, "__dict__")  # This bypasses a proxy's `__getattr__`.
    except AttributeError:
        return None


def leaves(value: object) -> Iterator[object]:
    """Yield the items of nested lists and dicts, up to `MAX_VALUES` with the containers."""
    found: list[Any] = [value]
    for item in found:
        room = MAX_VALUES - len(found)
        # `isinstance` would run the code of a lazy proxy.
        if issubclass(type(item), dict):
            found.extend(islice(reversed(dict.values(item)), room))
        elif issubclass(type(item), list | tuple):
            found.extend(islice(reversed(item), room))
        else:
            yield item


def plain_values(value: object) -> Iterator[bytes]:
    """Yield the texts, numbers, paths and ids in nested lists and dicts, the newest ones first."""
    for item in leaves(value):
        if isinstance(item, bytes):
            yield item
        elif isinstance(item, int):
            yield b"%x" % item  # `str` refuses very large numbers.
        elif isinstance(item, str | float | PurePath | UUID):
            yield str(item).encode(errors="replace")


def _digest(values: list[bytes]) -> str:
    # It is short, because a value may be a key.
    return hashlib.sha256(b"\0".join(values)).hexdigest()[:8] if values else ""
