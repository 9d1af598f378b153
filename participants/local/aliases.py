"""Finds objects that a session shares with other code, which a pickle would separate (E12)."""

from __future__ import annotations

import gc
import inspect
import sys
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

from quiesce.participants.local import libraries, pickles
from quiesce.participants.local.fingerprints import SCALARS, attributes
from quiesce.participants.local.pickles import Holder

_REPLY_DEPTH = 3  # as in `(observation, reward, {"board": board})`


def shares_a_part(holder: Holder, reply: Any) -> bool:
    """Return whether the reply contains a mutable attribute of the session itself."""
    within = _ids_within(reply)
    return any(
        id(part) in within and not libraries.is_constant(part) for part in holder.parts().values()
    )


def pickle_shared_parts(holder: Holder) -> dict[str, bytes]:
    """Return the pickles of the mutable attributes that have another reference, by name."""
    parts, pickled = holder.parts(), {}
    for name in parts.keys() - set(holder.leave_out):
        is_shared = sys.getrefcount(parts[name]) > _UNSHARED_REFERENCES + 1
        if is_shared and not libraries.is_constant(parts[name]):
            with suppress(Exception):  # the export reports what cannot be pickled
                pickled[name] = pickles.dumps(parts[name], holder.outside())
    return pickled


def reconnect(
    holder: Holder, before: dict[str, Any], reply: Any, untouched: Collection[str]
) -> str:
    """After a restore, put back the unchanged attributes that other code also refers to.

    Args:
        before: The attributes that the restore has replaced with copies.
        reply: The call's reply. Attributes in it are skipped, since it gives the loop the copies.
        untouched: Attributes that only the loop changes, such as its timings. They may differ.

    Returns:
        The name of an attribute whose other owner now has an outdated object, or "".
    """
    after, in_reply = holder.parts(), _ids_within(reply)
    for name in _shared_names(before, after, holder.thing):
        if name not in after or id(after[name]) in in_reply:
            continue
        if not pickles.are_equal(before[name], after[name], holder.outside()):
            if name not in untouched:
                return name
        elif sys.getrefcount(after[name]) <= _UNSHARED_REFERENCES + 1:  # 1 for the holder
            holder.set_parts(after := after | {name: before[name]})
    return ""


def has_views(instances: list[Any]) -> bool:
    """Return whether two numpy arrays among these instances share memory."""
    if (numpy := sys.modules.get("numpy")) is None:
        return False
    by_base: dict[int, list[Any]] = {}
    for array in instances:
        if isinstance(array, numpy.ndarray) and array.flags.writeable:
            by_base.setdefault(id(array if array.base is None else array.base), []).append(array)
    return any(
        numpy.may_share_memory(first, other) for first, *rest in by_base.values() for other in rest
    )


def _ids_within(reply: Any) -> set[int]:
    """Return the `id` of the reply and of the objects nested in it, to a limited depth."""
    found, level = set(), [reply]
    for _ in range(_REPLY_DEPTH + 1):
        found |= set(map(id, level))
        level = [part for one in level for part in _fields(one) if type(part) not in SCALARS]
    return found


def _fields(thing: Any) -> Iterable[Any]:
    """Return a container's values or an instance's attribute values, for searching a reply."""
    if isinstance(thing, dict):
        return thing.values()
    if isinstance(thing, tuple | list):
        return () if SCALARS.issuperset(map(type, thing)) else thing
    return () if libraries.is_library(type(thing)) else attributes(thing).values()


def _shared_names(before: dict[str, Any], after: dict[str, Any], holder: object) -> list[str]:
    """Return the replaced attributes to which something outside of the old state still refers."""
    replaced = [
        name
        for name in before
        if before[name] is not after.get(name) and not libraries.is_constant(before[name])
    ]
    others = {name: sys.getrefcount(before[name]) - _UNSHARED_REFERENCES for name in replaced}
    if not any(others.values()):
        return []
    inside = _count_references([before[name] for name in replaced], holder)
    aliases = Counter(id(before[name]) for name in replaced)
    return [
        name
        for name in replaced
        if others[name] > inside[id(before[name])] + aliases[id(before[name])] - 1
    ]


def _count_references(roots: list[Any], holder: object) -> Counter[int]:
    """Count the references to each object, by id, among the objects reachable from `roots`."""
    counts, pending = Counter[int](), list({id(root): root for root in roots}.values())
    visited = {id(holder), *map(id, roots)}
    while pending:
        for part in gc.get_referents(pending.pop()):
            is_code = isinstance(part, type) or inspect.ismodule(part) or inspect.isfunction(part)
            if type(part) not in SCALARS and not is_code:
                counts[id(part)] += 1
                if id(part) not in visited and not libraries.is_stateless(type(part)):
                    visited.add(id(part))
                    pending.append(part)
    return counts


def _references_of_an_unshared_value() -> int:
    """Return what `sys.getrefcount` reports for a value that only one dict refers to."""
    parts: dict[str, object] = {"name": []}
    return sys.getrefcount(parts["name"])


_UNSHARED_REFERENCES = _references_of_an_unshared_value()
