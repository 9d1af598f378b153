"""Classifies the classes of other packages by module name, without importing those packages."""

from __future__ import annotations

import copyreg
import inspect
import io
import struct
import sys
from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from logging import Logger
from types import MemberDescriptorType, NoneType
from typing import Any

# Modules whose objects and functions access state in another process.
EXTERNAL = (
    "_socket", "aiohttp", "asyncio.subprocess", "dbm", "docker", "grpc", "http.client", "httpx",
    "httpx2", "mcp", "multiprocessing", "pexpect", "psycopg", "psycopg2", "pymongo", "ray", "redis",
    "requests", "shelve", "socket", "sqlalchemy", "sqlite3", "_sqlite3", "subprocess",
    "urllib.request", "urllib3", "websockets", "xmlrpc", "zmq",
)  # fmt: skip
# Classes with interchangeable instances: tokenizers, model API clients, loggers, locks and pools.
STATELESS = {
    "_thread": ("lock", "RLock"),
    "anthropic": ("BaseClient",),
    "asyncio": ("Lock", "Semaphore"),
    "concurrent": ("ThreadPoolExecutor",),
    "logging": ("Logger", "LoggerAdapter"),
    "loguru": ("Logger",),
    "openai": ("BaseClient",),
    "sentencepiece": ("SentencePieceProcessor",),
    "threading": ("Semaphore",),
    "tiktoken": ("Encoding",),
    "tokenizers": ("Tokenizer",),
    "transformers": ("PreTrainedTokenizerBase", "ProcessorMixin"),
    "verifiers": ("Client",),
}
# Packages whose own classes are known to pickle completely.
DATA = sys.stdlib_module_names | {
    "PIL", "attr", "msgspec", "numpy", "pandas", "pyarrow", "pydantic", "pydantic_core", "scipy",
    "torch",
}  # fmt: skip
_HOOKS = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")
_POINTER_BYTES = struct.calcsize("P")


def _cached(test: Callable[[Any], bool]) -> Callable[[Any], bool]:
    """Memoize a predicate on classes, in a cache of bounded size."""
    return lru_cache(4096)(test)  # bounded, because some programs create a class per rollout


def module_of(obj: Any) -> str:
    """Return the name of the module that defines a module, class, function or instance."""
    if inspect.ismodule(obj):
        return obj.__name__
    if inspect.isroutine(obj):
        owner = getattr(obj, "__objclass__", type(getattr(obj, "__self__", None)))
        return getattr(obj, "__module__", None) or module_of(owner)
    return str(getattr(obj if isinstance(obj, type) else type(obj), "__module__", ""))


def is_within(module: str, packages: tuple[str, ...]) -> bool:
    """Return whether the module is one of these packages or a submodule of one."""
    return any(module == package or module.startswith(f"{package}.") for package in packages)


def package_of(obj: Any) -> str:
    """Return the top-level package that defines a module, class, function or instance."""
    return module_of(obj).partition(".")[0]


def is_library(obj: Any) -> bool:
    """Return whether a class, function or object comes from a known data library.

    These are the standard library and the other packages in `DATA`, whose pickles are trusted.
    """
    return package_of(obj) in DATA


def is_constant(value: Any) -> bool:
    """Return whether a value can be treated as immutable.

    That holds for None and for values that hash by content. It also holds for classes, functions
    and loggers, which are pickled by name.
    """
    kind: Any = type(value)
    by_value = kind.__hash__ not in (None, object.__hash__)
    return by_value or isinstance(value, NoneType | type | Logger) or inspect.isroutine(value)


@_cached
def is_stateless(kind: type) -> bool:
    """Return whether the class is a known lock, logger or client, with no state to save."""
    return any(base.__name__ in STATELESS.get(package_of(base), ()) for base in kind.__mro__)


@_cached
def is_handle(kind: type) -> bool:
    """Return whether instances stand for a process, a connection or an open file."""
    if issubclass(kind, BaseException | io.StringIO | io.BytesIO):
        return False
    is_external = any(is_within(module_of(base), EXTERNAL) for base in kind.__mro__)
    return is_external or issubclass(kind, io.IOBase)


@_cached
def is_native(kind: type) -> bool:
    """Return whether instances have C-level fields, which their attributes do not show."""
    slots = sum(
        isinstance(member, MemberDescriptorType)
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for member in vars(base).values()
    )
    pointers = slots + (kind.__dictoffset__ > 0) + (kind.__weakrefoffset__ > 0)
    python_bytes = object.__basicsize__ + pointers * _POINTER_BYTES
    return kind.__basicsize__ > python_bytes or kind.__itemsize__ > 0


@_cached
def has_custom_pickling(kind: type) -> bool:
    """Return whether the class has a pickling hook that is not from a trusted library.

    Such a hook, for example a user's `__getstate__`, may leave out some state.
    """
    hooks = [getattr(kind, name, None) for name in _HOOKS] + [copyreg.dispatch_table.get(kind)]
    return not all(is_library(hook) for hook in hooks if hook is not None)


@_cached
def has_own_setstate(kind: type) -> bool:
    """Return whether its author wrote `__setstate__`, and not a library such as attrs."""
    names = getattr(getattr(kind, "__setstate__", None), "__globals__", None)
    package = str(names.get("__name__")).partition(".")[0] if names else "builtins"
    return package == "__main__" or package not in DATA | {"gym", "gymnasium"}


@_cached
def may_omit_state(kind: type) -> bool:
    """Return whether the pickle of an instance can lack some of its state."""
    if is_stateless(kind) or issubclass(kind, Enum | type):
        return False
    # The pickle of an array or of a `Random` lacks the attributes that a subclass adds.
    extends_native = is_native(kind) and not is_library(kind)
    inherits_reduce = extends_native and getattr(kind, "__reduce__") is not object.__reduce__  # noqa: B009
    return has_custom_pickling(kind) or is_handle(kind) or inherits_reduce
