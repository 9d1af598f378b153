"""Converts what a step returns or raises to an outcome for the journal, and back (W18)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import pickle
import re
import sys
from functools import partial
from itertools import combinations, islice
from typing import Any, NamedTuple

from quiesce.replay.call_inputs import MAX_VALUES, fields_of, leaves
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.storage.journal import pickling
from quiesce.storage.journal.journal import Failure
from quiesce.storage.upgrade import moved
from quiesce.util import open_files
from quiesce.util.errors import QuiesceError
from quiesce.util.json_values import is_json
from quiesce.util.reply import PICKLED, Reply

UNSAVED = Reply(200, (("x-quiesce-unsaved", "yes"),), b'"The outcome could not be saved."')
MAX_OVERLAP_WORK = 1000  # Beyond this many candidates, NumPy takes two arrays to overlap.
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


def outcome_of(ending: Ending) -> Reply | Failure:
    """Return an outcome that was seen to give back this ending, or else `UNSAVED`."""
    error = ending.error
    is_outage = isinstance(error, QuiesceError) and type(error).__name__ == "Outage"
    if error is not None and (is_outage or open_files.is_shortage(error)):
        return failure_of(error)  # The rollout is not scored, whatever its agent does next.
    if error is None and is_json(ending.value, may_share=False):
        with contextlib.suppress(ValueError, RuntimeError):  # It is too long, or was changed.
            return Reply(200, (), json.dumps(ending.value).encode())
    body = pickling.dumps(tuple(ending), must_equal=True)
    return UNSAVED if body is None else Reply(200, (PICKLED,), body)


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
    return any(not (body := pickling.dumps(it)) or pickle.loads(body) is not it for it in found)


def may_have_key(ending: Ending, outcome: Reply | Failure) -> bool:
    """Return whether a pickle may hold a key, as an HTTP client's error does in its request."""
    if not (isinstance(outcome, Reply) and PICKLED in outcome.headers):
        return False
    if ending.error is not None and _CREDENTIAL_HEADER.search(outcome.body):
        return True
    return pickling.may_have_key(outcome.body)


def ending_of(reply: Reply) -> Ending | None:
    """Return what a reply has recorded, or None if that was not saved or no longer loads."""
    if UNSAVED.headers[0] in reply.headers:
        return None
    if PICKLED not in reply.headers:
        return Ending(json.loads(reply.body))
    try:
        return Ending(*moved.loads(reply.body))
    except Exception:  # noqa: BLE001  # A class may have moved since.
        return None
