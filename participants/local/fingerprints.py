"""Digests of live objects that ignore their classes' pickling hooks.

Equal data has the same digest in every process, so a digest shows what a pickle has dropped.
"""

from __future__ import annotations

import copyreg
import inspect
import io
import marshal
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum
from functools import partial
from hashlib import sha256
from types import FunctionType, MappingProxyType, NoneType
from typing import Any

from quiesce.participants.local import libraries

SCALARS = frozenset({str, bytes, int, float, complex, bool, NoneType})
MAX_OBJECTS = 20_000  # bounds the time that one call of a session spends here
_SCALARS_PER_OBJECT, _BYTES_PER_OBJECT = 16, 512  # each costs about as much time as one object
_MARSHAL_VERSION = 2  # later versions depend on reference counts and interning
_CONTAINERS = (dict, MappingProxyType, list, tuple, set, frozenset)
_APP_TRANSPORTS = ("ASGITransport", "WSGITransport")  # Their server is in this process.
_OPAQUE_HANDLES = ("multiprocessing.sharedctypes", "shelve")


def attributes(obj: Any) -> dict[str, Any]:
    """Return the instance dict and the slots, whatever `__getstate__` the class has."""
    state: Any = object.__getstate__(obj)
    own, slots = state if isinstance(state, tuple) else (state, {})
    return {**(own or {}), **slots}


def sorted_attributes(obj: Any, leave_out: Collection[str] = ()) -> dict[str, Any]:
    """Return the attributes sorted by name, since `__setstate__` may assign them in any order."""
    return {name: part for name, part in sorted(attributes(obj).items()) if name not in leave_out}


class Fingerprint:
    """The digest of everything that a value refers to.

    Args:
        named: Objects that are hashed by name, without reading their content.
        max_objects: The most objects to read. The digest covers only what fits.

    Attributes:
        unreadable: Describes the first part that the digest does not cover, if there is one.
        handle: Describes the first process, connection or open file, if there is one.
        is_partial: Whether the digest lacks any part besides those.
        classes: The classes of the instances that were read.
    """

    def __init__(
        self, value: Any, named: Mapping[str, object] | None = None, max_objects: int = MAX_OBJECTS
    ) -> None:
        self.unreadable = self.handle = ""
        self.is_partial = False
        self.classes: set[type] = set()
        self._hash, self._budget = sha256(), max_objects
        # The objects stay referenced, so that no id is used twice.
        self._seen: dict[int, tuple[object, object]] = {
            id(obj): (name, obj) for name, obj in (named or {}).items()
        }
        stack = [value]
        while stack and self._spend(1):
            obj = stack.pop()
            try:
                stack += self._visit(obj)
            except Exception:  # noqa: BLE001  user classes may raise anything
                self._cannot_read(obj)
        self.digest = self._hash.hexdigest()[:32]

    def _visit(self, obj: Any) -> list[Any]:
        """Add one object to the hash, and return the nested values that remain to be hashed."""
        kind = type(obj)
        if kind in SCALARS:
            size = len(obj) if isinstance(obj, str | bytes) else 0
            self._add(obj if self._spend(size // _BYTES_PER_OBJECT) else size)
            return []
        if libraries.is_stateless(kind):
            self._add(["stateless"])
            return []
        if id(obj) in self._seen:
            self._add(["seen", self._seen[id(obj)][0]])
            return []
        if not libraries.is_constant(obj):
            self._seen[id(obj)] = len(self._seen), obj
        self._add(kind.__qualname__)
        if kind in _CONTAINERS:
            return self._members(obj)
        if libraries.is_handle(kind):
            self.handle = self.handle or _described(obj)
            self.unreadable = self.unreadable or self.handle
            return []
        return self._parts(obj)

    def _parts(self, obj: Any) -> list[Any]:
        """Return the values to hash for an object that is not a scalar or a plain container."""
        kind = type(obj)
        if isinstance(obj, Enum):
            return [obj.name]
        if isinstance(obj, type) or inspect.ismodule(obj) or inspect.isroutine(obj):
            return [obj.__name__, *_captured(obj)]
        if isinstance(obj, weakref.ref):
            return [obj()]
        self.classes.add(kind)
        if hasattr(kind, "nbytes") and hasattr(kind, "tolist") and not hasattr(kind, "keys"):
            return self._elements(obj)
        own = sorted_attributes(obj)
        if isinstance(obj, _CONTAINERS):
            return [*self._members(obj), own]
        if isinstance(obj, BaseException):
            return [obj.args, own]
        if not libraries.is_native(kind) and not libraries.is_library(kind):
            return [own]
        if libraries.has_custom_pickling(kind):
            return self._cannot_read(obj)
        reduce: Any = copyreg.dispatch_table.get(kind) or (lambda value: value.__reduce_ex__(4))
        parts = [list(part) if isinstance(part, Iterator) else part for part in reduce(obj)]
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
        """Count objects against the limit on hashing work. Return False if that would exceed it.

        The value is then marked as too large to compare.
        """
        if objects > self._budget:
            self.unreadable = self.unreadable or "more data than can be compared after each call"
            self.is_partial = True
            return False
        self._budget -= objects
        return True

    def _cannot_read(self, obj: Any) -> list[Any]:
        """Note that the digest does not cover this object, and return no parts to visit."""
        self.unreadable = self.unreadable or _described(obj)
        self.is_partial = True
        return []


class _InProcess(Fingerprint):
    """Holds in one process only. It uses the cached hashes of texts, however long they are."""

    def has_any(self, ids: Iterable[int]) -> bool:
        return not self._seen.keys().isdisjoint(ids)

    def _visit(self, obj: Any) -> list[Any]:
        kind = type(obj)
        if kind in (str, bytes):
            self._add([obj])
            return []
        if kind is bytearray and not self._spend(len(obj) // _BYTES_PER_OBJECT):
            return []
        if libraries.package_of(kind) == "tenacity":  # It only counts its attempts.
            return []
        if id(obj) in self._seen or not (kind is FunctionType or libraries.is_handle(kind)):
            return super()._visit(obj)
        if kind is FunctionType:  # It may be in its own closure.
            self._seen[id(obj)] = len(self._seen), obj
            return [obj.__name__, *_captured(obj), obj.__defaults__, obj.__kwdefaults__]
        return [*super()._visit(obj), *self._local_state(obj)]

    def _local_state(self, handle: Any) -> list[Any]:
        """Return what a handle has besides the state of its server or file."""
        kind = type(handle)
        if libraries.is_stateless(kind):
            return []
        if isinstance(handle, io.IOBase):
            return [handle.tell()] if not handle.closed and handle.readable() else []
        module = libraries.module_of(kind)
        has_app = type(attributes(handle).get("_transport")).__name__ in _APP_TRANSPORTS
        is_cursor = "cursor" in kind.__name__.lower()
        if has_app or is_cursor or libraries.is_within(module, _OPAQUE_HANDLES):
            return self._cannot_read(handle)
        is_subclass = not libraries.is_within(module, libraries.EXTERNAL)
        return [sorted_attributes(handle)] if is_subclass else []

    def _add(self, plain: Any) -> None:
        if type(plain) is list:
            plain = [hash(part) if type(part) in (str, bytes) else part for part in plain]
        super()._add(plain)


class Given:
    """What a call is given, as it was when the call began. A skipped call would not change it.

    Attributes:
        has_handle: Whether a value holds a process, a connection or an open file.
        unread: The name of a value of which any other part is too large or opaque, or "".
    """

    def __init__(
        self, values: Mapping[str, object], session: object = None, max_objects: int = MAX_OBJECTS
    ) -> None:
        self._read = partial(_InProcess, named={"session": session}, max_objects=max_objects)
        found = {name: self._read(value) for name, value in values.items()}
        self._digests = {name: each.digest for name, each in found.items()}
        self.has_handle = any(each.handle for each in found.values())
        self.unread = next((name for name, each in found.items() if each.is_partial), "")

    def find_changed(self, values: Mapping[str, object], returned: Collection[int] = ()) -> str:
        """Return the name of a value that differs by now, or has one of these ids in it, or ""."""
        for name, digest in self._digests.items():
            now = self._read(values[name])
            if now.digest != digest or now.has_any(returned):
                return name
        return ""


def _captured(routine: Any) -> list[Any]:
    """Return the instance of a bound method, or the variables of a closure."""
    if inspect.isfunction(routine):
        return [cell.cell_contents for cell in routine.__closure__ or ()]
    owner = getattr(routine, "__self__", None)
    return [] if owner is None else [owner]


def _described(obj: Any) -> str:
    """Name the object's class for a message, such as "a socket.socket"."""
    return f"a {libraries.module_of(type(obj))}.{type(obj).__qualname__}"
