"""Permanently replaces functions, process-wide, with wrappers that check which run calls them.

Outside a run, the wrappers behave like the real functions.
"""

from __future__ import annotations

import functools
import pkgutil
import sys
import types
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quiesce.replay.scheduler import Scheduler

Wrap = Callable[[Any], Any]  # takes the real function and returns its replacement
_UNPATCHED_PACKAGES = (sys.stdlib_module_names - {"__main__"}) | {__name__.partition(".")[0]}
_identity = object.__hash__  # Like `id`, which is slow in a worker because it calls the audit hook.
_DEFAULT_PORTS = {"http": 80, "ws": 80, "https": 443, "wss": 443}


class _Builtin(staticmethod):  # type: ignore[type-arg]
    """Replaces a built-in function or a bound method, which a class does not turn into a method."""

    path: str

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (self.path,)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self


def replace(*functions: tuple[Any, str, Wrap], mark: str = "of_a_run") -> None:
    """Patch functions, each given as (module or class, name, wrapper factory). Safe to repeat.

    Two patches of one function each need a `mark` of their own.
    """
    by_name: dict[int, Any] = {}
    for owner, name, wrap in functions:
        real = getattr(owner, name)
        if hasattr(real, mark):
            continue
        new: Any = functools.wraps(real)(wrap(real))
        setattr(new, mark, True)
        if isinstance(owner, types.ModuleType) and not isinstance(real, types.FunctionType):
            new = _Builtin(new)
            vars(new).update(vars(new.__func__), path=f"{owner.__name__}:{name}")
        setattr(owner, name, new)
        if isinstance(owner, types.ModuleType):
            by_name[_identity(real)] = new
    if by_name:
        _replace_by_name(by_name)


def _replace_by_name(new: dict[int, Any]) -> None:
    """Also replace the references that modules hold through `from time import time` and the like.

    quiesce and the standard library are skipped. The latter needs real clocks for its locks, queues
    and sockets.
    """
    # Another thread may be importing. `copy()` is atomic, and `list(items())` is not.
    for name, module in sys.modules.copy().items():
        if name.partition(".")[0] in _UNPATCHED_PACKAGES:
            continue
        members = getattr(module, "__dict__", {}).copy()
        if new.keys().isdisjoint(map(_identity, members.values())):  # It is faster than the loop.
            continue
        for attribute, value in members.items():
            if _identity(value) in new:
                setattr(module, attribute, new[_identity(value)])


# -- the warning for a call that bypasses the journal ----------------------------------------------


def host_and_port(host: str, port: int | None) -> str:
    host = f"[{host}]" if ":" in host else host
    return host if port is None else f"{host}:{port}"


def report_unknown_address(run: Scheduler, scheme: str, host: str, port: int | None) -> None:
    """Note that the run has called an address that is not a configured server.

    The note names only the host and port, because the rest of a URL may hold a key or a prompt.
    """
    address = host_and_port(host, port or _DEFAULT_PORTS.get(scheme))
    run.note_own_io(f"calls {address}, which is not a server of this job")


def report_websocket(run: Scheduler, host: str, port: int | None) -> None:
    """Note that the run opens a WebSocket that is not recorded."""
    run.note_own_io(f"opens a WebSocket to {host_and_port(host, port)} that cannot be recorded")
