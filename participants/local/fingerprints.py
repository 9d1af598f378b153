"""Digests of live objects that ignore their classes' pickling hooks (E9).

Equal data has the same digest in every process, so a digest shows what a pickle has dropped.
"""

from __future__ import annotations




import copyreg
import inspect
import marshal
import weakref
from collections.abc import Collection, Iterator, Mapping
from enum import Enum
from hashlib import sha256
from types import MappingProxyType, NoneType
from typing import Any

from quiesce.participants.local import libraries



import gc
import inspect
import sys
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

from quiesce.participants.local import libraries, pickles

from quiesce.participants.local.pickles import Holder

SCALARS = frozenset({str, bytes, int, float, complex, bool, NoneType})
MAX_OBJECTS = 20_000  # bounds the time that one call of a session spends here
_SCALARS_PER_OBJECT, _BYTES_PER_OBJECT = 16, 512  # each costs about as much time as one object
_MARSHAL_VERSION = 2  # later versions depend on reference counts and interning
_CONTAINERS = (dict, MappingProxyType, list, tuple, set, frozenset)


def attributes(thing: Any) -> dict[str, Any]:
    """Return the instance dict and the slots, whatever `__getstate__` the class has."""
    state: Any = object.__getstate__(thing)
    own, slots = state if isinstance(state, tuple) else (state, {})
    return {**(own or {}), **slots}


def sorted_attributes(thing: Any, leave_out: Collection[str] = ()) -> dict[str, Any]:
    """Return the attributes sorted by name, since `__setstate__` may assign them in any order."""
    return {name: part for name, part in sorted(attributes(thing).items()) if name not in leave_out}


class Fingerprint:
    """The digest of everything that a value refers to.

    Args:
        named: Objects that are hashed by name, without reading their content.
        max_objects: The most objects to read. The digest covers only what fits.

    Attributes:
        unreadable: Describes the first part that the digest does not cover, if there is one.
        handle: Describes the first process, connection or open file, if there is one.
        classes: The classes of the instances that were read.
    """

    def __init__(
        self, value: Any, named: Mapping[str, object] | None = None, max_objects: int = MAX_OBJECTS
    ) -> None:
        self.unreadable = self.handle = ""
        self.classes: set[type] = set()
        self._hash, self._budget = sha256(), max_objects
        # The objects stay referenced, so that no id is used twice.
        self._seen: dict[int, tuple[object, object]] = {
            id(thing): (name, thing) for name, thing in (named or {}).items()
        }
        stack = [value]
        while stack and self._spend(1):
            thing = stack.pop()
            try:
                stack += self._visit(thing)
            except Exception:  # noqa: BLE001  user classes may raise anything
                self._cannot_read(thing)
        self.digest = self._hash.hexdigest()[:32]

    def _visit(self, thing: Any) -> list[Any]:
        """Add one object to the digest, and return its parts."""
        kind = type(thing)
        if kind in SCALARS:
            size = len(thing) if isinstance(thing, str | bytes) else 0
            self._add(thing if self._spend(size // _BYTES_PER_OBJECT) else size)
            return []
        if libraries.is_stateless(kind):
            self._add(["stateless"])
            return []
        if id(thing) in self._seen:
            self._add(["seen", self._seen[id(thing)][0]])
            return []
        if not libraries.is_constant(thing):
            self._seen[id(thing)] = len(self._seen), thing
        self._add(kind.__qualname__)
        if kind in _CONTAINERS:
            return self._members(thing)
        if libraries.is_handle(kind):
            self.handle = self.handle or _described(thing)
            return self._cannot_read(thing)
        return self._parts(thing)

    def _parts(self, thing: Any) -> list[Any]:
        """Return the values to hash for an object that is not a scalar or a plain container."""
        kind = type(thing)
        if isinstance(thing, Enum):
            return [thing.name]
        if isinstance(thing, type) or inspect.ismodule(thing) or inspect.isroutine(thing):
            return [thing.__name__, *_captured(thing)]
        if isinstance(thing, weakref.ref):
            return [thing()]
        self.classes.add(kind)
        if hasattr(kind, "nbytes") and hasattr(kind, "tolist") and not hasattr(kind, "keys"):
            return self._elements(thing)
        own = sorted_attributes(thing)
        if isinstance(thing, _CONTAINERS):
            return [*self._members(thing), own]
        if isinstance(thing, BaseException):
            return [thing.args, own]
        if not libraries.is_native(kind) and not libraries.is_library(kind):
            return [own]
        if libraries.has_custom_pickling(kind):
            return self._cannot_read(thing)
        reduce: Any = copyreg.dispatch_table.get(kind) or (lambda one: one.__reduce_ex__(4))
        parts = [list(part) if isinstance(part, Iterator) else part for part in reduce(thing)]
        return parts if libraries.is_library(kind) else [*parts, own]

    def _members(self, container: Any) -> list[Any]:
        """Hash a container's length, and return the members that still have to be hashed."""
        self._add(len(container))
        if not self._spend(len(container) // _SCALARS_PER_OBJECT):
            return []
        if isinstance(container, Mapping):
            members = [*container.keys(), *container.values()]
        elif isinstance(container, set | frozenset):
            members = sorted(container, key=repr)
        else:
            members = list(container)
        if not SCALARS.issuperset(map(type, members)):
            return members
        self._add(members)
        return []

    def _elements(self, array: Any) -> list[Any]:
        """Read an array or tensor by content, since its pickle depends on layout and address."""
        self._add([str(array.dtype), tuple(array.shape)])
        if not self._spend(array.nbytes // _BYTES_PER_OBJECT):
            return []
        is_flat = hasattr(array, "tobytes") and not array.dtype.hasobject
        return [array.tobytes() if is_flat else array.tolist(), sorted_attributes(array)]

    def _add(self, plain: Any) -> None:
        """Feed a value of built-in types into the hash."""
        self._hash.update(marshal.dumps(plain, _MARSHAL_VERSION))

    def _spend(self, objects: int) -> bool:
        """Deduct from the budget of objects, or mark the value unreadable and return False."""
        if objects > self._budget:
            self.unreadable = self.unreadable or "more data than can be compared after each call"
            return False
        self._budget -= objects
        return True

    def _cannot_read(self, thing: Any) -> list[Any]:
        """Note that the digest does not cover this object, and return no parts to visit."""
        self.unreadable = self.unreadable or _described(thing)
        return []


def _captured(routine: Any) -> list[Any]:
    """Return the instance of a bound method, or the variables of a closure."""
    if inspect.isfunction(routine):
        return [cell.cell_contents for cell in routine.__closure__ or ()]
    owner = getattr(routine, "__self__", None)
    return [] if owner is None else [owner]


def _described(thing: Any) -> str:
    """Name the object's class for a message, such as "a socket.socket"."""
    return f"a {libraries.module_of(type(thing))}.{type(thing).__qualname__}"


# --------------------------------------------------------------------------------------------------
# Finds objects that a session shares with other code, which a pickle would separate (E12).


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
