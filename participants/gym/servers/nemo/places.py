"""Walks the places where a server can hold state: attributes, globals, closures and its app."""

from __future__ import annotations

import contextlib
import sys
from collections import deque
from collections.abc import Container, Iterator
from itertools import chain
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

# The walk is repeated for each save, so these limits keep it out of data sets.
MAX_DEPTH, MAX_ITEMS = 4, 64
MAX_IMPORT_HOPS = 2
_FRAMEWORKS = {*sys.stdlib_module_names, "fastapi", "nemo_gym", "pydantic", "quiesce", "starlette"}
_CONSTANTS = {str, bytes, bool, type(None)}

Named = Iterator[tuple[str, Any]]


class Place(NamedTuple):
    """A value that the walk has found.

    Attributes:
        name: Its path, which is the same in every process.
        own: Whether it is outside all objects of third-party libraries.
    """

    name: str
    value: Any
    own: bool


class Places:
    """Walks the state of one server, whose FastAPI app is `app`."""

    def __init__(self, server: Any, app: Any = None) -> None:
        self._server, self._app = server, app
        self._classes = _classes_of(type(server))
        self._modules = _modules_of(self._classes)

    def walk(self, session_ids: Container[str]) -> Iterator[Place]:
        """Yield each object once, under its shortest path, skipping entries of these sessions."""
        seen = {id(self._server): self._server}
        queue = deque((name, value, True, 1) for name, value in self._roots())
        while queue:
            name, value, own, depth = queue.popleft()
            if type(value) in _CONSTANTS or id(value) in seen:
                continue
            yield Place(name, value, own)
            if type(value) in (int, float):  # equal numbers may be one object
                continue
            seen[id(value)] = value
            if depth < MAX_DEPTH:
                module = type(value).__module__
                own = own and (module in self._modules or _is_framework(module))
                parts = self._parts(value, session_ids)
                queue.extend((name + step, part, own, depth + 1) for step, part in parts)

    def _roots(self) -> Named:
        """Yield the named values at which the walk starts: attributes, globals and routes."""
        for holder in (self._server, *self._classes):
            yield from attributes(holder)
        for module_name, module in self._modules.items():
            yield from ((f"{module_name}:{name}", value) for name, value in attributes(module))
        yield "app.state", getattr(getattr(self._app, "state", None), "_state", None)
        for route in getattr(self._app, "routes", ()):
            yield getattr(route, "path", ""), getattr(route, "endpoint", None)

    def _parts(self, value: Any, session_ids: Container[str]) -> Named:
        """Yield the accessor and value of each child worth walking, skipping sessions."""
        kind = type(value)  # `isinstance` would trigger lazy proxies
        if issubclass(kind, dict | list | tuple):
            if len(value) <= MAX_ITEMS:
                yield from ((f"[{k!r}]", item) for k, item in items(value) if k not in session_ids)
        elif issubclass(kind, FunctionType | type):
            if value.__module__ in self._modules:
                named = _enclosed(value) if kind is FunctionType else attributes(value)
                yield from ((f".{name}", part) for name, part in named)
        elif kind is SimpleNamespace or not _is_framework(kind.__module__):
            yield from ((f".{name}", part) for name, part in attributes(value))


def items(held: dict[Any, Any] | list[Any] | tuple[Any, ...]) -> list[tuple[Any, Any]]:
    """Return a copy of the items, because tools in other threads may change the collection."""
    return list(held.items() if isinstance(held, dict) else enumerate(held))


def attributes(thing: Any) -> Named:
    """Yield stored attributes, including slots and pydantic's private ones. No property runs."""
    found: dict[str, Any] = {}
    for name in ("__dict__", "__pydantic_private__", "__pydantic_extra__"):
        with contextlib.suppress(AttributeError, TypeError):
            found.update(object.__getattribute__(thing, name))
    for base in type(thing).__mro__:
        for name in vars(base).get("__slots__", ()):
            with contextlib.suppress(AttributeError):
                found[name] = object.__getattribute__(thing, name)
    return ((name, value) for name, value in found.items() if not str(name).startswith("__"))


def reads_sessions(server_class: type[Any]) -> bool:
    """Return whether the server's code uses `request.session`, its only source of session ids."""
    classes = _classes_of(server_class)
    modules = _modules_of(classes)
    defined = [
        value
        for module in modules.values()
        for _, value in attributes(module)
        if _module_name(value) in modules
    ]
    # Search two levels, because a decorated function has the wrapped one as an attribute.
    for _ in range(2):
        defined += [part for holder in (*classes, *defined) for part in _functions_in(holder)]
    functions = (value for value in defined if type(value) is FunctionType)
    return any(_mentions(function.__code__, "session") for function in functions)


def _functions_in(holder: Any) -> Iterator[Any]:
    """Yield the functions stored on a class or function. A module yields none."""
    if not isinstance(holder, ModuleType):
        for value in vars(holder).values():
            if type(value) in (FunctionType, staticmethod, classmethod):
                yield getattr(value, "__func__", value)


def _mentions(code: CodeType, name: str) -> bool:
    """Return whether the code, or code nested in it, uses this global or attribute name."""
    inner = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return name in code.co_names or any(_mentions(nested, name) for nested in inner)


def _enclosed(function: FunctionType) -> Named:
    """Yield the name and value of each variable in the function's closure."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not assigned yet
            yield name, cell.cell_contents


def _classes_of(server_class: type[Any]) -> list[type[Any]]:
    """Return the class and its bases, except those of frameworks and the standard library."""
    return [base for base in server_class.__mro__ if not _is_framework(base.__module__)]


def _modules_of(classes: list[type[Any]]) -> dict[str, ModuleType]:
    """Return these classes' modules, and those they import from the same package or project."""
    names = {kind.__module__ for kind in classes} & sys.modules.keys()
    packages = {name.partition(".")[0] for name in names}

    def is_own(name: str) -> bool:
        """Return whether a loaded module belongs to the server's package or project."""
        if name not in sys.modules or _is_framework(name):
            return False
        file = vars(sys.modules[name]).get("__file__")
        return name.partition(".")[0] in packages or (bool(file) and "-packages" not in str(file))

    for _ in range(MAX_IMPORT_HOPS):
        imported = chain.from_iterable(attributes(sys.modules[name]) for name in names)
        names |= set(filter(is_own, {_module_name(value) for _, value in imported}))
    return {name: sys.modules[name] for name in sorted(names)}


def _module_name(value: Any) -> str:
    """Return the name of a module, or of the module that defines a function or class."""
    if type(value) is ModuleType:
        return value.__name__
    return str(value.__module__) if issubclass(type(value), FunctionType | type) else ""


def _is_framework(module: str) -> bool:
    """Return whether the module is of the standard library, quiesce or a server framework."""
    return str(module).partition(".")[0] in _FRAMEWORKS
