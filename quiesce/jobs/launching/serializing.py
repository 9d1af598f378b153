"""Sends the user's agents and tools to the processes that run them.

Objects travel by value with cloudpickle, as they do on Ray. A top-level object of a module travels
as its name if it cannot be pickled, or if a copy of it would be wrong. A client or lock that has
no such name is rebuilt from its settings.
"""

from __future__ import annotations

import ast
import functools
import importlib
import io
import pickle
import sys
import types
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle
from starlette.datastructures import State

from quiesce.jobs.launching.rebuilding import reduce_as_new

MAIN = "__main__"
# A copy of one of these is as good as the original, or cloudpickle refers to it by name itself.
_VALUES = (
    *(str, bytes, int, float, complex, tuple, frozenset, types.NoneType),
    *(type, types.FunctionType, types.BuiltinFunctionType, types.ModuleType),
)
_CACHED = type(functools.cache(print))


class _Script(NamedTuple):
    """The user's main script. Its source travels with it, because other hosts lack the file."""

    path: str
    source: bytes


class _Address(NamedTuple):
    """Where another process can import an object from."""

    module: str  # for the main script, its package
    name: str
    script: _Script | None = None


class Serializer:
    """Serializes objects of this process, as they are now.

    Attributes:
        sent: With `records`, every object that it has met, by id.
        imported_modules: With `records`, the modules from which the receiver imports an object.
    """

    def __init__(self, *, records: bool = False) -> None:
        self.addresses = _top_level_objects()
        self.records = records
        self.sent: dict[int, object] = {}
        self.imported_modules: set[str] = set()

    def dumps(self, value: object, what: str, *, imports_state: bool = False) -> bytes:
        """Return bytes from which `loads` rebuilds the value in another process.

        Args:
            value: The object to send.
            what: Names the value in the error.
            imports_state: Send the top-level objects of modules by name, even those that could be
                copied. Use it for a tool's app and the codec that saves its sessions, which must
                share the module's state with the app's handlers.

        Raises:
            ValueError: The value cannot be sent.
        """
        try:
            return self.pickled(value, imports_state, frozenset())
        except Exception as error:
            raise ValueError(
                f"Cannot send {what} to a worker process ({type(error).__name__}: {error}). Create "
                "clients and connections inside the function that uses them, or at the top level "
                "of a module. If that module is your script, start the job under "
                f'`if __name__ == "{MAIN}":`.'
            ) from error

    def is_imported(self, value: object) -> bool:
        """Return whether a worker would import this object by name, rather than get a copy.

        The answer holds for a call of `dumps` with `imports_state=True`.
        """
        return self.address_of(value, imports_state=True, copied=frozenset()) is not None

    def is_of_script(self, value: object) -> bool:
        """Return whether the value is a top-level object of the main script."""
        return id(value) in self.addresses and self.addresses[id(value)].script is not None

    def is_copied(self, value: object) -> bool:
        """Return whether the receiver gets a copy that can change apart from the original."""
        return not issubclass(type(value), _VALUES) and not self.is_imported(value)

    def pickled(self, value: object, imports_state: bool, copied: frozenset[int]) -> bytes:
        """Pickle a value, replacing the objects that a worker should import with their names.

        With `imports_state`, top-level objects of modules are imported even if they could be
        copied. `copied` has the ids of objects that must be copied.
        """
        buffer = io.BytesIO()
        _Pickler(buffer, self, imports_state, copied).dump(value)
        return buffer.getvalue()

    def address_of(
        self, value: object, imports_state: bool, copied: frozenset[int]
    ) -> _Address | None:
        """Return where to import the value from, or None if it should be pickled by value.

        `imports_state` prefers importing for top-level objects of modules other than the script.
        Other top-level objects are imported only if a test pickling fails. `copied` has the ids of
        the objects whose test is in progress, which prevents endless recursion.
        """
        address = self.addresses.get(id(value))
        if address is None or id(value) in copied:
            return None
        if imports_state and address.script is None:
            return address
        # By value where possible, because the trainer may have changed it since the import.
        try:
            trial = self.pickled(value, imports_state, copied | {id(value)})
            _Trial(io.BytesIO(trial)).load()  # some objects fail only here
        except Exception:  # noqa: BLE001  pickling runs the user's code
            return address
        return None


def loads(data: bytes) -> Any:
    """Rebuild a value from `Serializer.dumps`, importing the objects that it names."""
    return _Unpickler(io.BytesIO(data)).load()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(
        self, file: io.BytesIO, serializer: Serializer, imports_state: bool, copied: frozenset[int]
    ) -> None:
        super().__init__(file)
        self._is_trial = bool(copied)
        self._recorder = serializer if serializer.records and not copied else None
        self._address_of = functools.partial(
            serializer.address_of, imports_state=imports_state, copied=copied
        )
        self._known, self._decided = serializer.addresses, dict[int, _Address | None]()

    def persistent_id(self, value: object) -> tuple[Any, ...] | None:
        """Return where to import an object from, or None to pickle it by value."""
        if self._recorder is not None and type(value) not in (str, int, float):
            self._recorder.sent[id(value)] = value
        if id(value) not in self._known:
            return None
        if id(value) not in self._decided:
            self._decided[id(value)] = self._address_of(value)
        address = self._decided[id(value)]
        if self._recorder is not None and address is not None:
            self._recorder.imported_modules.add(MAIN if address.script else address.module)
        return address and tuple(address)

    def reducer_override(self, value: Any) -> Any:
        """Pickle Starlette's `State`, caches and parts of clients. cloudpickle does the rest."""
        if type(value) is _CACHED and getattr(value, "__module__", None) == MAIN:
            # It would be pickled as its name, which a worker cannot import.
            state = {name: it for name, it in vars(value).items() if name != "cache_parameters"}
            return _cached, (value.__wrapped__, value.cache_parameters()), state
        if type(value) is State:  # every Starlette app has one, and it cannot unpickle itself
            return State, (value._state,)
        # A trial must fail for a client, because importing it is more faithful than rebuilding it.
        if not self._is_trial and (reduced := reduce_as_new(value)):
            return reduced
        return super().reducer_override(value)


def _cached(function: Any, parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


class _Unpickler(pickle.Unpickler):
    def persistent_load(self, pid: Any) -> Any:
        """Import the object that `pid` names as (module, name, script)."""
        module, name, script = pid
        names = self.names_in(script, module) if script else vars(importlib.import_module(module))
        if name not in names:
            source = script.path if script else module
            raise ImportError(
                f"Importing {source} does not define {name}. Create it at the top level."
            )
        return names[name]

    def names_in(self, script: _Script, package: str) -> dict[str, Any]:
        """Return the top-level names of the user's script, running it on first use."""
        return _run_script(script, package)


class _Trial(_Unpickler):
    """An unpickler for trial loads in the sending process, where the script must not run again."""

    def names_in(self, script: _Script, package: str) -> dict[str, Any]:  # noqa: ARG002
        """Return the top-level names of the main script that is already running."""
        return vars(sys.modules[MAIN])

    def find_class(self, module: str, name: str) -> Any:
        # cloudpickle finds the live class here, and would give its methods copies of their globals.
        if module.startswith("cloudpickle") and name == "_class_setstate":
            return lambda *_: None
        return super().find_class(module, name)


def _top_level_objects() -> dict[int, _Address]:
    """Return the address of each top-level object of the imported modules, keyed by its id.

    The first name wins, because a module finishes importing before those that use it.
    """
    main = sys.modules[MAIN]
    # Another thread may be importing. `copy()` is atomic, and `list(items())` is not.
    sources = [
        (module, name, None)
        for name, module in sys.modules.copy().items()
        if issubclass(type(module), types.ModuleType) and module is not main
    ]
    script = _guarded_script()
    addresses: dict[int, _Address] = {}
    for module, source, path in (*sources, *([(main, main.__package__, script)] if script else [])):
        # Reading the names this way does not trigger the import of a lazily loaded module.
        for name, value in object.__getattribute__(module, "__dict__").copy().items():
            if not issubclass(type(value), _VALUES):
                addresses.setdefault(id(value), _Address(source or "", name, path))
    return addresses


def _guarded_script() -> _Script | None:
    """Return the main script, if importing it would not start the job again."""
    path = getattr(sys.modules[MAIN], "__file__", None)
    try:
        script = _Script(path, Path(path).read_bytes()) if path else None
        statements = ast.parse(script.source).body if script else []
    except (OSError, SyntaxError, ValueError):
        return None
    conditions = (
        ast.unparse(statement.test) for statement in statements if isinstance(statement, ast.If)
    )
    return script if f"__name__ == '{MAIN}'" in conditions else None


@functools.cache
def _run_script(script: _Script, package: str) -> dict[str, Any]:
    """Run a script once as the module `__mp_main__`, and return its globals."""
    # multiprocessing runs scripts under the same name.
    module = sys.modules["__mp_main__"] = types.ModuleType("__mp_main__")
    module.__file__, module.__package__ = script.path, package or None
    exec(compile(script.source, script.path, "exec"), vars(module))
    return vars(module)
