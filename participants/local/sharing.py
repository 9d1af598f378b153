"""Keeps the objects that a session shares with other code shared across a restore.

Loading a pickle replaces every object in a session with a copy, while the agent loop and other
sessions still refer to the originals. This module puts the originals back, or reports that it
cannot.
"""

from __future__ import annotations

import gc
import os
import sys
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, MutableSequence
from contextlib import contextmanager
from types import FrameType, FunctionType, ModuleType
from typing import Any

from attrs import define, field

from quiesce.participants.local import libraries, pickles
from quiesce.participants.local.fingerprints import SCALARS, attributes
from quiesce.participants.local.pickles import Holder

# The keys that lead from a session to an object in it, such as ("state", "messages").
Place = tuple[Any, ...]

_REPLY_DEPTH = 3  # as in `(observation, reward, {"board": board})`
_PLACE_DEPTH = 2  # how deep `objects_by_place` looks
_LONG_LIST = 64  # items; a longer list is judged by its first and last one
_CODE = (type, ModuleType, FunctionType)
_MAX_LOAN_WAIT_S = 5.0  # After that, a restore may needlessly repeat its calls, but cannot hang.

# Each open block of `thread_frames` holds one of these locks.
_loans: set[threading.Lock] = set()
os.register_at_fork(after_in_child=_loans.clear)


class Separated(Exception):
    """Other code would be left with an outdated object. The argument is its attribute's name."""


def mutable_ids(reply: Any) -> set[int]:
    """Return the ids of the mutable objects in a reply, including itself, to a limited depth."""
    found, level = set[int](), [reply]
    for _ in range(_REPLY_DEPTH + 1):
        found.update(id(obj) for obj in level if _is_mutable(obj))
        level = [part for obj in level for part in _parts(obj).values()]
    return found


def objects_by_place(holder: Holder) -> dict[Place, Any]:
    """Return a session's attributes and their direct parts, except for scalars."""
    top = _without_scalars(holder.parts().items())
    found: dict[Place, Any] = {(name,): obj for name, obj in top.items()}
    for name in top.keys() - set(holder.leave_out):
        found.update(((name, key), part) for key, part in _parts(top[name]).items())
    return found


def name_of(place: Place) -> str:
    """Return a name such as "state.messages". All keys that are not text have the name "*"."""
    return ".".join(key if isinstance(key, str) else "*" for key in place)


def reconnect(
    holder: Holder,
    before: dict[str, Any],
    reply: Any,
    *,
    returned_places: Collection[Place],
    replaced: Collection[str],
    untouched: Collection[str],
) -> Any:
    """After a state is loaded, put back the objects that other code refers to.

    Args:
        before: The attributes that the load has replaced with copies.
        reply: The call's result, if it was pickled together with the state.
        returned_places: The places of the objects that the call returned without replacing them.
            Their originals are updated in place, as the call would have done.
        replaced: The names of the places at which the call put another object, even if equal.
        untouched: Attributes that only the loop changes, such as its timings. They may differ.

    Returns:
        The reply, with those originals in place of their copies.

    Raises:
        Separated: An original cannot be put back. None of the originals has been changed then.
    """
    outside = holder.outside()
    if not (shared := _referred_to_by_other_code(before, outside.values())):
        return reply
    plan, in_reply, after = _Plan(), mutable_ids(reply), holder.parts()
    pending: list[tuple[Place, Any, Any]] = [
        ((name,), before[name], after[name]) for name in before.keys() & after.keys()
    ]
    visited = set[tuple[int, int]]()
    while pending:
        place, original, copy = pending.pop()
        if original is copy or (id(original), id(copy)) in visited:
            continue
        visited.add((id(original), id(copy)))
        if id(original) in shared:
            if place not in returned_places and _is_new(place, copy, in_reply):
                continue
            # An equal object is never written to, because other rollouts may be reading it.
            if name_of(place) not in replaced and pickles.are_equal(original, copy, outside):
                plan.keep(place[0], original, copy)
                continue
            if place in returned_places and _can_update(original, copy):
                plan.update(place[0], original, copy)
            elif place[0] not in untouched:
                raise Separated(place[0])
        pending += [((*place, key), *pair) for key, pair in _pairs(original, copy)]
    return plan.apply(holder, reply) if plan.originals else reply


def _is_new(place: Place, copy: Any, in_reply: Collection[int]) -> bool:
    """Return whether the call created this object, given that `place` is not a returned place."""
    return id(copy) in in_reply and len(place) <= _PLACE_DEPTH


@define
class _Plan:
    """The originals that replace their copies.

    Attributes:
        originals: By the id of its copy, each original, the copy, and its attribute's name.
        outdated: The originals that must first receive the content of their copies.
    """

    originals: dict[int, tuple[Any, Any, str]] = field(factory=dict)
    outdated: list[tuple[Any, Any]] = field(factory=list)

    def keep(self, name: str, original: Any, copy: Any) -> None:
        """Replace `copy` and all its parts with those of the equal `original`."""
        pending = [(original, copy)]
        while pending:
            original, copy = pending.pop()
            if original is not copy and id(copy) not in self.originals:
                if _is_mutable(original):
                    self.originals[id(copy)] = original, copy, name
                pending += [pair for _, pair in _pairs(original, copy)]

    def update(self, name: str, original: Any, copy: Any) -> None:
        """Replace `copy` with `original`, which gets its content."""
        self.originals[id(copy)] = original, copy, name
        self.outdated.append((original, copy))

    def apply(self, holder: Holder, reply: Any) -> Any:
        """Replace the copies in the session and in the reply, and return the reply."""
        finished = [*holder.outside().values(), *(found[0] for found in self.originals.values())]
        parts, replies = holder.parts(), [reply]
        roots = [parts, replies, *(copy for _, copy in self.outdated)]
        for obj in _reachable(roots, finished):
            for key, part in _parts(obj).items():
                if not isinstance(obj, tuple) and (new := self._replaced(part)) is not part:
                    _set_part(obj, key, new)
        # A set, a dict's key or an object of a library may still refer to a copy.
        for obj in _reachable(roots, finished):
            for part in _referents(obj):
                if id(part) in self.originals:
                    raise Separated(self.originals[id(part)][2])
        for original, copy in self.outdated:
            _update(original, copy)
        holder.set_parts(parts)
        return replies[0]

    def _replaced(self, obj: Any) -> Any:
        """Return the object's original. A tuple is rebuilt if it contains a copy."""
        if id(obj) in self.originals:
            return self.originals[id(obj)][0]
        if isinstance(obj, tuple) and _parts(obj):
            items = [self._replaced(item) for item in obj]
            is_plain = type(obj) is tuple or hasattr(obj, "_make")
            if is_plain and any(new is not old for new, old in zip(items, obj, strict=True)):
                return tuple.__new__(type(obj), items)
        return obj


# -- reading and changing objects of any kind ----------------------------------------------------


def _is_mutable(obj: Any) -> bool:
    return type(obj) in (dict, list) or not libraries.is_constant(obj)


def _is_scalar_list(obj: Any) -> bool:
    """Return whether this looks like a list of token ids. Reading every item would be slow."""
    return type(obj) is list and len(obj) > _LONG_LIST and {type(obj[0]), type(obj[-1])} <= SCALARS


def _without_scalars(items: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    return {key: part for key, part in items if type(part) not in SCALARS}


def _parts(obj: Any) -> dict[Any, Any]:
    """Return a container's items or an instance's attributes, except for scalars."""
    if isinstance(obj, dict):
        return _without_scalars(obj.items())
    if isinstance(obj, tuple | list):
        return {} if _is_scalar_list(obj) else _without_scalars(enumerate(obj))
    if libraries.is_library(type(obj)) or isinstance(obj, type):
        return {}
    return _without_scalars(attributes(obj).items())


def _pairs(original: Any, copy: Any) -> list[tuple[Any, tuple[Any, Any]]]:
    """Return the parts that both objects have under the same key."""
    # In a list that has lost items, an index no longer names the same one.
    if type(original) is not type(copy) or (isinstance(copy, list) and len(copy) < len(original)):
        return []
    copies = _parts(copy)
    return [(key, (part, copies[key])) for key, part in _parts(original).items() if key in copies]


def _set_part(obj: Any, key: Any, part: Any) -> None:
    if isinstance(obj, dict | list):
        obj[key] = part
    else:
        object.__setattr__(obj, key, part)


def _can_update(original: Any, copy: Any) -> bool:
    """Return whether `_update` can give `original` the content of `copy`."""
    kind = type(original)
    if kind is not type(copy):
        return False
    if _is_array(original):
        return original.flags.writeable and (original.shape, original.dtype) == (
            copy.shape, copy.dtype
        )  # fmt: skip
    if libraries.is_library(kind):
        return isinstance(original, dict | set | MutableSequence)
    return not (libraries.is_native(kind) or isinstance(original, dict | set | list))


def _update(original: Any, copy: Any) -> None:
    if _is_array(original):
        original[...] = copy
    elif libraries.is_library(type(original)):
        original.clear()
        (original.update if isinstance(original, dict | set) else original.extend)(copy)
    else:
        Holder(original, ()).set_parts(attributes(copy))


def _is_array(obj: Any) -> bool:
    return type(obj) is getattr(sys.modules.get("numpy"), "ndarray", None)


# -- finding references --------------------------------------------------------------------------


@contextmanager
def thread_frames() -> Iterator[dict[int, FrameType]]:
    """Lend the innermost frame of each thread, by the thread's id, for the length of the block.

    A frame keeps its variables alive after its function has returned. So whoever holds one would
    otherwise look like other code that refers to a session's objects.
    """
    frames: dict[int, FrameType] = {}
    with (loan := threading.Lock()):
        try:
            _loans.add(loan)
            frames = sys._current_frames()
            yield frames
        finally:
            frames.clear()  # It is in a cycle with the frame of this function.
            _loans.discard(loan)


def _wait_for_lent_frames() -> None:
    """Wait for the open blocks of `thread_frames`. Later ones see no function that has returned."""
    for loan in _loans.copy():
        if loan.acquire(timeout=_MAX_LOAN_WAIT_S):
            loan.release()


def _referents(obj: Any) -> list[Any]:
    """Return the objects that this one refers to, except for scalars and code."""
    found = () if _is_scalar_list(obj) else gc.get_referents(obj)
    return [part for part in found if type(part) not in SCALARS and not isinstance(part, _CODE)]


def _reachable(roots: Iterable[Any], excluded: Iterable[Any]) -> Iterator[Any]:
    """Yield the roots and all that they refer to, without passing through `excluded`."""
    pending = list(roots)
    visited = {id(obj): obj for obj in [*excluded, *pending]}  # The references keep ids unique.
    while pending:
        yield (obj := pending.pop())
        for part in _referents(obj):
            if id(part) not in visited and not libraries.is_stateless(type(part)):
                visited[id(part)] = part
                pending.append(part)


def _references_from(objects: Iterable[Any]) -> Counter[int]:
    """Count how often these objects refer to each object, by its id."""
    return Counter(id(part) for obj in objects for part in _referents(obj))


def _extra_references(root: object, excluded: Iterable[Any]) -> dict[int, int]:
    """Count, for each mutable object below `root`, the references that do not come from there."""
    objects = list(_reachable([root], excluded))
    inside = _references_from(objects)
    mutable = list(filter(_is_mutable, objects[1:]))
    _wait_for_lent_frames()
    counts = {id(obj): sys.getrefcount(obj) for obj in mutable}
    inside &= _references_from(objects)  # Another thread may have taken an object out meanwhile.
    return {number: count - inside[number] for number, count in counts.items()}


# The references that the counting itself holds. Their number depends on the version of Python.
[_OWN_REFERENCES] = _extra_references({"name": []}, ()).values()


def _referred_to_by_other_code(parts: dict[str, Any], excluded: Iterable[Any]) -> set[int]:
    """Return the ids of the mutable objects in `parts`, at any depth, that have other owners."""
    counts = _extra_references(parts, excluded)
    return {number for number, count in counts.items() if count > _OWN_REFERENCES}
