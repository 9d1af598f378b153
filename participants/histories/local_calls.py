"""Presents the calls of a local rollout like those of a model API, so that they can be read.

Their requests are any JSON and their replies any object, so prompts and generated tokens are
recognized by their shape. What is not recognized is shown as JSON.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from attrs import evolve

from quiesce.storage.journal.inert_pickle import json_of_pickle
from quiesce.storage.journal.journal import Entry, Failure, Record
from quiesce.storage.journal.pickled import pickles_in
from quiesce.util.json_values import mapping
from quiesce.util.reply import Reply

_GENERATED_IDS = ("token_ids", "tokens", "response_ids", "output_ids")


def with_json_replies(journal: Record) -> Record:
    """Return the journal with its pickled replies as JSON, without running any pickled code."""
    entries = (_readable(entry, pickled) for entry, pickled in pickles_in(journal))
    return evolve(journal, entries=tuple(entries))


def _readable(entry: Entry, pickled: bytes | None) -> Entry:
    """Return the entry with its pickled result or exception converted to JSON or a `Failure`."""
    if entry.call is None:
        entry = evolve(entry, server=entry.server.partition(":")[0], route=f".{entry.route}")
    match pickled and json_of_pickle(pickled):
        case [error, True]:
            kind, arguments = next(iter(mapping(error).items()), ("Exception", error))
            return evolve(entry, outcome=Failure(kind, str(arguments)))
        case [value, False]:
            value = value if entry.call is None else _as_model_reply(value)
            return evolve(entry, outcome=Reply(200, (), json.dumps(value).encode()))
    return evolve(entry, outcome=None if entry.outcome is None else Reply(200, (), b"[unreadable]"))


def _as_model_reply(value: Any) -> Any:
    """Make a recorded result readable as a model reply, in the format of SGLang's /generate.

    This converts a string, or an object with generated token ids. Model API replies and all other
    values are returned unchanged.
    """
    if isinstance(value, str):
        return {"text": value}
    if mapping(value).keys() & {"choices", "output", "content", "meta_info"}:
        return value
    ids = next((ids for name, ids in _id_lists(value) if name in _GENERATED_IDS), None)
    if ids is None:
        return value
    text = {"text": value["text"]} if isinstance(mapping(value).get("text"), str) else {}
    return {"output_ids": ids, "meta_info": {"completion_tokens": len(ids)}, **text}


def as_model_request(value: Any) -> dict[str, Any]:
    """Return a request with the messages, text or token ids in `value`, or {} if it has none."""
    if isinstance(value, str):
        return {"prompt": value}
    if mapping(value).keys() & {"messages", "prompt"}:
        return dict(value)
    for _, items in _lists(value):
        if all("role" in mapping(item) for item in items):
            return {"messages": items}
    ids_by_name = defaultdict[str, list[int]](list)  # a prompt may come in chunks
    for name, ids in _id_lists(value):
        ids_by_name[name] += ids
    return {"prompt": max(ids_by_name.values(), key=len)} if ids_by_name else {}


def _id_lists(value: Any) -> Iterator[tuple[str, list[int]]]:
    """Yield each list of integers in a JSON value, with the key that it stands under."""
    lists = _lists(value)
    return ((name, items) for name, items in lists if all(type(item) is int for item in items))


def _lists(value: Any, name: str = "") -> Iterator[tuple[str, list[Any]]]:
    """Yield each list in a JSON value that is not empty, with the key that it stands under."""
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _lists(member, key)
    elif isinstance(value, list) and value:
        yield name, value
        for item in value:
            if isinstance(item, dict | list):
                yield from _lists(item, name)
