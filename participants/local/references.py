"""Finds the objects that code outside a session refers to, and names them.

An object is shared if Python counts more references to it than the session has. So a reference that
a walk does not see makes an object shared, and never the session's own.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import gc
import operator
import os
import sys
import threading
import weakref
from collections import Counter, deque
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from enum import Enum
from itertools import compress, islice
from types import (
    AsyncGeneratorType,
    BuiltinMethodType,
    CodeType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    TracebackType,
)
from typing import Any

from quiesce.participants.local import libraries
from quiesce.participants.local.fingerprints import SCALARS, attributes

# A root, and the keys that lead from it to an object, such as ("state", "players", 0).
Name = tuple[Any, ...]
# The same as a linked list, in which the objects of one container share the rest of their names.
_Link = tuple["_Link | None", Any]

MAX_NAMED = 500_000  # objects that one search for a name visits
_LONG_LIST = 1000  # items; such a list often has only token ids, which one pass shows
_REPLY_DEPTH = 3  # as in `(observation, reward, {"board": board})`
_MAX_LOAN_WAIT_S = 5.0  # After that, a state may needlessly stay unsaved, but no call hangs.
_METHODS = (MethodType, BuiltinMethodType, MethodWrapperType)
_FUTURES = (asyncio.Future, concurrent.futures.Future)
_CODE = (type, ModuleType, FunctionType, CodeType)
# A pickle has the names of these, or cannot have them at all.
_NEVER_COPIED = (
    *_CODE, *_FUTURES, Enum, FrameType, TracebackType, GeneratorType, CoroutineType,
    AsyncGeneratorType, asyncio.AbstractEventLoop, threading.Thread, weakref.finalize,
)  # fmt: skip
_WRAPPERS = (*_METHODS, staticmethod, classmethod, property, functools.partial)
_WRAPPED = ("__self__", "__func__", "fget", "func", "args", "keywords")
# What `map(sys.getrefcount, container)` counts of an object that only the container refers to.
[_OWN_COUNT] = map(sys.getrefcount, [[]])

# Each open block of `thread_frames` holds one of these locks.
_loans: set[threading.Lock] = set()
os.register_at_fork(after_in_child=_loans.clear)
# No thread may count references while another one has a list of all objects.
_counting = threading.RLock()
os.register_at_fork(
    before=_counting.acquire, after_in_parent=_counting.release, after_in_child=_counting.release
)


# -- counting references -------------------------------------------------------------------------


@functools.lru_cache(4096)
def is_opaque(kind: type) -> bool:
    """Return whether instances are code or machinery, whose contents are no part of a state."""
    return issubclass(kind, _NEVER_COPIED) or libraries.is_stateless(kind)


@functools.lru_cache(4096)
def _is_followed(kind: Any) -> bool:
    """Return whether instances can change, or can contain something that does."""
    if kind in SCALARS or is_opaque(kind):
        return False
    if issubclass(kind, (tuple, frozenset, *_METHODS)) or not libraries.is_library(kind):
        return True
    return kind.__hash__ in (None, object.__hash__) or libraries.package_of(kind) == "torch"


def is_value(obj: Any) -> bool:
    """Return whether an object cannot change at any depth, so that a copy is as good."""
    if isinstance(obj, tuple | frozenset):
        return all(map(is_value, obj))
    if isinstance(obj, _METHODS):
        return is_value(obj.__self__)
    kind: Any = type(obj)
    return not _is_followed(kind)


class Walk:
    """Counts the references among the objects that some roots lead to.

    It treats a whole level of objects at once, so that no Python code runs for each of them. Most
    have one reference, and so can be neither shared nor met again.

    Args:
        stops: The ids of objects whose parts are not visited.

    Attributes:
        found: The objects that have several references, by id.
        counts: How many of those references the walk has met.
        kinds: The classes of all objects that it has met.
        functions: The user's functions among them.
    """

    def __init__(self, stops: Container[int]) -> None:
        self.found: dict[int, Any] = {}
        self.counts = Counter[int]()
        self.kinds: set[type] = set()
        self.functions: set[FunctionType] = set()
        self.sets: list[weakref.ref[Any]] = []
        self._stops = stops

    def below(self, roots: Iterable[Any]) -> Walk:
        """Visit all that the roots refer to."""
        level = list(roots)
        while level:
            level, repeated = self._next_level(level)
            ids = list(map(id, repeated))
            self.counts.update(ids)
            for number, obj in dict(zip(ids, repeated, strict=True)).items():
                if number not in self.found:
                    self.found[number] = obj
                    if number not in self._stops:
                        level.append(obj)
            obj = repeated = []
        return self

    def discount(self, holders: Iterable[Any]) -> None:
        """Count the references from these objects, and from what only they refer to."""
        level = list(holders)
        while level:
            level, repeated = Walk(())._next_level(level)
            self.counts.update(map(id, repeated))
            del repeated

    def shared(self) -> set[int]:
        """Return the ids of the found objects that something else refers to."""
        with _counting:
            totals = list(zip(self.found, map(sys.getrefcount, self.found.values()), strict=True))
        return {number for number, total in totals if total - _OWN_COUNT > self.counts[number]}

    def _next_level(self, level: list[Any]) -> tuple[list[Any], list[Any]]:
        """Return the parts of these objects that have one reference, and those that have more."""
        parts = self._referents(level)
        kinds = set(map(type, parts))
        self.kinds |= kinds
        if FunctionType in kinds:
            self.functions.update(filter(_is_users_code, _of_kinds(parts, {FunctionType})))
        if not (followed := set(filter(_is_followed, kinds))):
            return [], []
        parts = _of_kinds(parts, followed)
        is_single = list(map((_OWN_COUNT + 1).__eq__, map(sys.getrefcount, parts)))
        return list(compress(parts, is_single)), list(
            compress(parts, map(operator.not_, is_single))
        )

    def _referents(self, level: list[Any]) -> list[Any]:
        kinds = set(map(type, level))
        if handles := set(filter(libraries.is_handle, kinds)):
            level = _of_kinds(level, kinds - handles)
        if sets := {kind for kind in kinds if issubclass(kind, set | frozenset)}:
            self.sets += map(weakref.ref, _of_kinds(level, sets))
        if list in kinds and max(map(len, _of_kinds(level, {list}))) > _LONG_LIST:
            level = [obj for obj in level if type(obj) is not list or _has_objects(obj)]
        parts = gc.get_referents(*level)
        if arrays := set(filter(is_array, kinds)):  # They do not report their references.
            for array in _of_kinds(level, arrays):
                parts += _parts_of_array(array)
        return parts


def _of_kinds(objects: list[Any], kinds: set[Any]) -> list[Any]:
    return list(compress(objects, map(kinds.__contains__, map(type, objects))))


def _has_objects(items: Iterable[Any]) -> bool:
    return not SCALARS.issuperset(map(type, items))


def _parts_of_array(array: Any) -> Iterable[Any]:
    has_objects = array.base is None and array.dtype.kind == "O"
    return list(array.flat) if has_objects else [array.base]


def is_array(kind: type) -> bool:
    return issubclass(kind, getattr(sys.modules.get("numpy"), "ndarray", ()))


def finished_work(generation: int) -> list[Any]:
    """Free the garbage up to a generation, and return the frames and futures that have finished.

    They refer to objects for a while, although no code is going to use those through them.
    """
    for loan in _loans.copy():
        if loan.acquire(timeout=_MAX_LOAN_WAIT_S):
            loan.release()
    found = []
    for number in range(generation + 1):
        with _counting:
            objects = gc.get_objects(number)
            kinds = {it for it in set(map(type, objects)) if issubclass(it, (FrameType, *_FUTURES))}
            found += _of_kinds(objects, kinds)
            objects.clear()
    # The frame of a running function reports no references.
    found = [obj for obj in found if type(obj) is FrameType or obj.done()]
    gc.collect(generation)
    return found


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


def mutable_ids(reply: Any) -> set[int]:
    """Return the ids of the mutable objects in a reply, including itself, to a limited depth."""
    found = set[int]()
    level = [reply]
    for _ in range(_REPLY_DEPTH + 1):
        found.update(
            id(obj) for obj in level if type(obj) in (dict, list) or not libraries.is_constant(obj)
        )
        level = [
            part
            for obj in level
            if isinstance(obj, dict | list | tuple) or not libraries.is_library(type(obj))
            for part in _parts(obj, with_code=False).values()
        ]
    return found


# -- naming objects ------------------------------------------------------------------------------


class Names:
    """Finds names for objects and objects for names, while none of them changes.

    Args:
        roots: The objects that names begin with. A name may also begin with a class.
    """

    def __init__(self, roots: Mapping[str, Any]) -> None:
        self._roots = roots
        self._parts: dict[int, tuple[Any, dict[Any, Any]]] = {}

    def resolve(self, name: Name) -> Any:
        """Return the object of this name. Raises LookupError."""
        root, *keys = name
        obj: Any = root if isinstance(root, type) else self._roots[root]
        for key in keys:
            if type(obj) in (dict, list, tuple) and type(key) in SCALARS:
                obj = obj[key] if type(obj) is dict or type(key) is int else {}[key]
            else:
                if id(obj) not in self._parts:
                    self._parts[id(obj)] = obj, _parts(obj, with_code=True)
                obj = self._parts[id(obj)][1][key]
        return obj

    def in_code(
        self, objects: Mapping[int, Any], kinds: Iterable[type], *, afresh: bool = False
    ) -> dict[int, Name]:
        """Name those objects that the code of the session's class, or of these classes, leads to.

        Args:
            afresh: Search again, although an earlier search of that class is cached.
        """
        names: dict[int, Name] = {}
        own = self._roots["class"]
        for kind in (own, *sorted(kinds, key=repr)) if objects else ():
            if afresh or not (links := _links_in_code(kind)):
                links = _links_in_code(kind)
                links.clear()
                links.update(_links([((None, ""), kind)], (), libraries.package_of(kind)))
            for number in objects.keys() - names.keys():
                if number in links:
                    name = ("class" if kind is own else kind, *_name_of(links[number])[1:])
                    with suppress(LookupError):
                        if self.resolve(name) is objects[number]:
                            names[number] = name
            if len(names) == len(objects):
                break
        return names


def names_below(
    starts: Iterable[tuple[Name, Any]], wanted: Collection[int], stops: Container[int]
) -> dict[int, Name]:
    """Name those of the wanted objects that these named ones lead to without passing a stop."""
    links = (((None, name), obj) for name, obj in starts)
    hits = (hit for hit in _links(links, stops) if hit[0] in wanted)
    names = {number: _name_of(link) for number, link in islice(hits, len(wanted))}
    return {number: (*start, *keys) for number, (start, *keys) in names.items()}


def replace_below(root: Any, replacements: Mapping[int, Any], stops: Collection[int]) -> None:
    """Replace the objects of these ids wherever the root leads to them without passing a stop.

    Raises:
        TypeError: One of them is a part of something that can be neither changed nor rebuilt.
    """
    result = dict(replacements)  # by id, what takes the place of each object that has been met
    met = []  # The references keep the ids unique.
    pending = [root]

    def replaced(obj: Any) -> Any:
        if id(obj) in stops or id(obj) in result:
            return result.get(id(obj), obj)
        met.append(obj)
        result[id(obj)] = obj
        if isinstance(obj, _METHODS):
            if (owner := replaced(obj.__self__)) is not obj.__self__:
                result[id(obj)] = getattr(owner, obj.__name__)
        elif type(obj) is tuple:
            if any(map(operator.is_not, items := tuple(map(replaced, obj)), obj)):
                result[id(obj)] = items
        else:
            pending.append(obj)
        return result[id(obj)]

    for obj in pending:
        for key, part in _parts(obj, with_code=False).items():
            if (new := replaced(part)) is not part:
                is_attribute = key in attributes(obj)
                (object.__setattr__ if is_attribute else _set_item)(obj, key, new)


def _set_item(obj: Any, key: Any, value: Any) -> None:
    if type(key) is tuple:  # `_parts` gives whole items for a dict that has objects as keys.
        key, value = value
        if key not in obj:
            raise TypeError("the keys of a dict cannot be replaced")
    obj[key] = value


@functools.lru_cache(256)
def _links_in_code(_kind: type) -> dict[int, _Link]:
    return {}


def _links(
    starts: Iterable[tuple[_Link, Any]], stops: Container[int], package: str = ""
) -> Iterator[tuple[int, _Link]]:
    """Yield the id and the shortest name of each object that can be reached, nearest first.

    With a package, the search also follows its code, and that of the user's own files.
    """
    pending = deque(starts)
    visited: dict[int, Any] = {}  # The references keep the ids unique.
    while pending and len(visited) < MAX_NAMED:
        link, obj = pending.popleft()
        if (number := id(obj)) not in visited:
            visited[number] = obj
            yield number, link
            if number not in stops and not _is_installed_function(obj, package):
                with suppress(Exception):  # User code may refer to any kind of object.
                    parts = _parts(obj, with_code=bool(package))
                    pending += [((link, key), part) for key, part in parts.items()]


def _is_installed_function(obj: Any, except_package: str) -> bool:
    if type(obj) is not FunctionType or libraries.package_of(obj) == except_package:
        return False
    return "-packages/" in obj.__code__.co_filename and "__wrapped__" not in vars(obj)


def _name_of(link: _Link | None) -> Name:
    keys = []
    while link is not None:
        link, key = link
        keys.append(key)
    return tuple(reversed(keys))


def _parts(obj: Any, *, with_code: bool) -> dict[Any, Any]:
    """Return what an object refers to, except for scalars, by keys that hold in any process."""
    kind: Any = type(obj)
    parts: dict[Any, Any] = {}
    if issubclass(kind, _CODE):
        parts = _parts_of_code(obj) if with_code else {}
    elif issubclass(kind, _WRAPPERS):
        parts = {name: getattr(obj, name, None) for name in _WRAPPED}
    elif not is_opaque(kind) and not libraries.is_handle(kind):
        if issubclass(kind, dict):
            parts = dict(dict.items(obj))
            if _has_objects(parts):
                parts = {("item", at): item for at, item in enumerate(parts.items())}
        elif issubclass(kind, list | tuple | deque):
            parts = dict(enumerate(obj)) if _has_objects(obj) else {}
        if kind not in (dict, list, tuple):
            parts |= attributes(obj)
            if with_code and not libraries.is_library(kind):
                parts["__class__"] = kind
            if libraries.is_native(kind) and libraries.package_of(kind) in ("pandas", "numpy"):
                # The rows and columns of a table refer to its parts, which only C fields hold.
                hidden = _parts_of_array(obj) if is_array(kind) else gc.get_referents(obj)
                parts |= {("field", at): part for at, part in enumerate(hidden)}
    return {key: part for key, part in parts.items() if type(part) not in SCALARS}


def _parts_of_code(code: Any) -> dict[Any, Any]:
    if isinstance(code, type):
        return {**vars(code), "__bases__": code.__bases__}
    if isinstance(code, FunctionType):
        return vars(code) | (variables_of(code) if _is_users_code(code) else {})
    return {}


def _is_users_code(function: FunctionType) -> bool:
    package = str(function.__globals__.get("__name__")).partition(".")[0]
    return package == "__main__" or not (package in libraries.DATA or package == "quiesce")


def variables_of(function: FunctionType) -> dict[str, Any]:
    """Return the values of the globals, closure variables and defaults that a function uses."""
    codes = [function.__code__]
    for code in codes:
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    names = sorted({name for code in codes for name in code.co_names})
    found = {name: function.__globals__[name] for name in names if name in function.__globals__}
    found = {name: sys.modules[name] for name in names if name in sys.modules} | found
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # It has no value yet.
            found[name] = cell.cell_contents
    modules = [
        (name, module) for name, module in found.items() if issubclass(type(module), ModuleType)
    ]
    for prefix, module in modules:
        if not libraries.is_library(module):
            members = {f"{prefix}.{n}": vars(module)[n] for n in names if n in vars(module)}
            found |= members
            known = [each for _, each in modules]
            modules += [
                (name, member)
                for name, member in members.items()
                if issubclass(type(member), ModuleType) and member not in known
            ]
    return found | {
        "__defaults__": function.__defaults__,
        "__kwdefaults__": function.__kwdefaults__,
    }
