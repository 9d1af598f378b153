"""Converts what a step returns or raises to an outcome for the journal, and back (W18)."""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import pickle
import re
import sys
from functools import partial
from itertools import combinations, islice
from types import NoneType
from typing import Any, NamedTuple

from quiesce._replay.call_inputs import MAX_VALUES, fields_of, leaves
from quiesce._replay.thread_jobs import ThreadCancelled
from quiesce.fsm.ports.outcome import QuiesceError
from quiesce.participants import open_files
from quiesce.storage.journal.credentials import known_keys
from quiesce.storage.journal.journal import Failure
from quiesce.storage.journal.json_values import dumps
from quiesce.storage.journal.reply import Reply

CHANGED_TYPE = "x-quiesce-changed"  # This header names what the conversion to JSON has changed.
PICKLED = "content-type", "application/x-python-pickle"
UNSAVED = Reply(200, (("x-quiesce-unsaved", "yes"),), b'"The outcome could not be saved."')
MAX_OVERLAP_WORK = 1000  # Beyond this many candidates, NumPy takes two arrays to overlap.
_JSON_SCALARS = frozenset({str, int, float, bool, NoneType})
_CREDENTIAL_HEADER = re.compile(rb"authorization|api-key", re.IGNORECASE)


class Ending(NamedTuple):
    """What a function has returned, or else what it has raised."""

    value: Any = None
    error: BaseException | None = None

    def result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


def is_own_error(error: BaseException, run: Any) -> bool:
    """Return whether a function has raised this by itself, and is not just being unwound."""
    if not isinstance(error, asyncio.CancelledError):
        return not isinstance(error, ThreadCancelled)
    if run is None or run.over or not run.loop.is_this_thread():
        return False
    task = asyncio.current_task()
    return task is not None and not task.cancelling()


def failure_of(error: BaseException) -> Failure:
    """Convert an exception to the class name and message that the journal stores."""
    kind = open_files.FAILED_STEP if open_files.is_shortage(error) else type(error).__name__
    return Failure(kind, str(error))


def json_outcome(ending: Ending) -> Reply | Failure:
    """Return a reply with the value as JSON, or a failure if there is no such value."""
    if ending.error is not None:
        return failure_of(ending.error)
    try:
        body = dumps(ending.value, "result").encode()
        changed = _changed_by_json(ending.value)
    except Exception as error:  # noqa: BLE001  # the conversion runs user code
        return failure_of(error)
    return Reply(200, ((CHANGED_TYPE, changed),) if changed else (), body)


def _changed_by_json(value: Any) -> str:
    """Describe the first part of a value that has another type after JSON, or return ""."""
    if type(value) is dict:
        if keys := [key for key in value if type(key) is not str]:
            return f"a key of type {type(keys[0]).__name__!a}"
        value = list(value.values())
    if type(value) is not list:
        return "" if type(value) in _JSON_SCALARS else f"a value of type {type(value).__name__!a}"
    if _JSON_SCALARS.issuperset(map(type, value)):
        return ""
    return next(filter(None, map(_changed_by_json, value)), "")


def exact_outcome(ending: Ending) -> Reply | Failure:
    """Return an outcome that was seen to give back this ending, or else `UNSAVED`."""
    error = ending.error
    is_outage = isinstance(error, QuiesceError) and type(error).__name__ == "Outage"
    if error is not None and (is_outage or open_files.is_shortage(error)):
        return failure_of(error)  # The rollout is not scored, whatever its agent does next.
    with contextlib.suppress(Exception):
        if error is None and not _changed_by_json(ending.value):
            body = json.dumps(ending.value).encode()
            if _is_same(ending.value, json.loads(body), {}):
                return Reply(200, (), body)
    for pickler in (pickle.Pickler, _ExceptionPickler):
        with contextlib.suppress(Exception):  # Pickling runs user code.
            file = io.BytesIO()
            pickler(file, protocol=5).dump(tuple(ending))
            body = file.getvalue()
            if _is_same(tuple(ending), pickle.loads(body), {}):
                return Reply(200, (PICKLED,), body)
    return UNSAVED


def loses_identity(value: Any, function: Any) -> bool:
    """Return whether a copy would differ in what it shares with the function's globals, or within.

    That matters for an object that equals only itself, and for arrays that are views of each other.
    """
    nested = (leaf for part in leaves(value) for leaf in (part, *leaves(fields_of(part))))
    parts = {id(part): part for part in islice(nested, MAX_VALUES) if part is not None}
    numpy: Any = sys.modules.get("numpy")
    arrays = [part for part in parts.values() if numpy and issubclass(type(part), numpy.ndarray)]
    pairs = combinations(arrays, 2)
    if any(numpy.may_share_memory(*pair, max_work=MAX_OVERLAP_WORK) for pair in pairs):
        return True
    unique = {key for key, part in parts.items() if type(part).__eq__ is object.__eq__}
    while isinstance(function, partial):
        function = function.func
    shared = list(getattr(function, "__globals__", {}).values()) if unique else []
    found = (leaf for each in shared for leaf in leaves(each) if id(leaf) in unique)
    # A pickle refers to some objects by their names, such as classes and loggers.
    return any(pickle.loads(pickle.dumps(each)) is not each for each in found)


def may_have_key(ending: Ending, outcome: Reply | Failure) -> bool:
    """Return whether a pickle may hold a key, as an HTTP client's error does in its request."""
    if not (isinstance(outcome, Reply) and PICKLED in outcome.headers):
        return False
    if ending.error is not None and _CREDENTIAL_HEADER.search(outcome.body):
        return True
    keys = known_keys(only_sure=True)
    return any(key.encode(errors="surrogateescape") in outcome.body for key in keys)


def ending_of(reply: Reply) -> Ending | None:
    """Return what a reply has recorded, or None if that was not saved or no longer loads."""
    if UNSAVED.headers[0] in reply.headers:
        return None
    if PICKLED not in reply.headers:
        return Ending(json.loads(reply.body))
    try:
        return Ending(*pickle.loads(reply.body))
    except Exception:  # noqa: BLE001  # A class may have moved since.
        return None


class _ExceptionPickler(pickle.Pickler):
    """Rebuilds exceptions without their constructors, which often do not accept their `args`."""

    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, BaseException):
            return NotImplemented
        state = {**vars(value), "args": value.args, "__cause__": value.__cause__}
        return _new_exception, (type(value),), state


def _new_exception(kind: type[BaseException]) -> BaseException:
    return kind.__new__(kind)


def _is_same(value: Any, copy: Any, copies: dict[int, tuple[Any, Any]]) -> bool:
    """Return whether a copy has the types and contents of a value.

    A class may leave anything out of its pickle, so an object of unknown contents differs.

    Args:
        copies: The parts that have been compared, by id, each with its copy.
    """
    if value is copy or type(value) is not type(copy):
        return value is copy
    if type(value) in _JSON_SCALARS:
        return bool(value == copy) or (type(value) is float and repr(value) == repr(copy))
    if id(value) in copies:
        return copies[id(value)][1] is copy
    copies[id(value)] = value, copy
    if not isinstance(value, dict | list | tuple | BaseException):
        with contextlib.suppress(Exception):  # Arrays have no truth value.
            if (value.equals(copy) if hasattr(value, "equals") else value == copy) is True:
                return True
    if (parts := _parts_of(value)) is None:
        return False
    pairs = zip(parts, _parts_of(copy) or (), strict=True)
    return all(_is_same(part, other, copies) for part, other in pairs)


def _parts_of(value: Any) -> list[Any] | None:
    """Return what a value consists of, or None if that is unknown."""
    if isinstance(value, BaseException):
        return [str(value), value.args, value.__cause__, *_items_of(vars(value))]
    if isinstance(value, dict):
        return _items_of(value)
    if isinstance(value, list | tuple):
        return list(value)
    if hasattr(value, "tolist"):  # arrays, which compare item by item
        return [str(getattr(value, "dtype", "")), value.tolist()]
    state = object.__getstate__(value)
    return None if state is None else [state]


def _items_of(mapping: dict[Any, Any]) -> list[Any]:
    return [part for item in mapping.items() for part in item]
