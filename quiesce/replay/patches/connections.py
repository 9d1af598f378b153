"""Notices the connections that no journal records: those of steps, tools and native clients.

Each use counts, and not only the opening, because rollouts share pools of connections. Calls to
models do not count, as they leave nothing behind.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import socket
import ssl
import sys
import weakref
from types import ModuleType
from typing import Any

from quiesce.replay import other_hosts
from quiesce.replay.context import CURRENT, STEP_CALL, TOOL_WORK
from quiesce.replay.patches import http_bytes
from quiesce.replay.patches.attribution import acting_run, is_housekeeping, watched_session
from quiesce.replay.patches.late_imports import PatchingFinder
from quiesce.replay.patches.replacing import host_and_port, replace
from quiesce.replay.patches.table import NATIVE_CLIENTS
from quiesce.storage.journal.unrecorded import CONNECTION, EVENT

_MARK = "notes_connections"
_NETWORKS = (socket.AF_INET, socket.AF_INET6)
_TLS_RECORDS = (b"\x14\x03", b"\x15\x03", b"\x16\x03", b"\x17\x03")
_CALLING_MODEL = weakref.WeakSet[Any]()  # the connections whose latest request was for a model


@functools.cache
def install() -> None:
    """Patch the methods that send, and each native client once it is imported."""
    for kind in (socket.socket, ssl.SSLSocket):
        replace((kind, "send", _send), (kind, "sendall", _send), mark=_MARK)
    replace((socket.socket, "sendmsg", _sendmsg), (ssl.SSLObject, "write", _send), mark=_MARK)
    modules = {owner.rpartition(".")[0] for owner in NATIVE_CLIENTS}
    PatchingFinder(dict.fromkeys(modules, _patch_native_clients)).install()
    for name in modules & sys.modules.keys():
        _patch_native_clients(sys.modules[name])


def _user() -> Any:
    """Return the call of a step or the tool session that is executing, if it wants to know."""
    if CURRENT.get() is not None:
        return None
    call = STEP_CALL.get()
    return watched_session() if call is None else None if call.has_connected else call


def note_connection(what: str) -> None:
    """Tell the calling step or tool session, if any, that it uses a connection to `what`."""
    if (user := _user()) is not None and not is_housekeeping():
        user.note_connection(what)


# -- sockets ---------------------------------------------------------------------------------------


def _send(real: Any) -> Any:
    def send(self: Any, data: Any, *args: Any, **options: Any) -> Any:
        if _user() is not None:
            _note_data(self, data)
        return real(self, data, *args, **options)

    return send


def _sendmsg(real: Any) -> Any:
    def sendmsg(self: socket.socket, buffers: Any, *args: Any) -> Any:
        if _user() is not None and (buffers := list(buffers)):
            _note_data(self, buffers[0])
        return real(self, buffers, *args)

    return sendmsg


def _note_data(connection: Any, data: Any) -> None:
    is_tls = isinstance(connection, ssl.SSLSocket | ssl.SSLObject)
    if head := http_bytes.head_of(data):
        url = http_bytes.url_of(head, None, is_tls=is_tls)
        if head.startswith(b"CONNECT ") or (url is not None and _is_model(url)):
            _CALLING_MODEL.add(connection)
            return
        _CALLING_MODEL.discard(connection)
        note_connection("a server" if url is None else host_and_port(url.host, url.port))
    elif connection not in _CALLING_MODEL and (is_tls or _is_plain_traffic(connection, data)):
        note_connection("a server")


def _is_model(url: Any) -> bool:
    work = TOOL_WORK.get()
    is_policy = work is not None and work.is_model(url.scheme, url.host, url.port)
    return is_policy or other_hosts.is_model_route(url)


def _is_plain_traffic(connection: socket.socket, data: Any) -> bool:
    """Return False for an event loop's wake-ups, and for what an `SSLObject` has already shown."""
    with contextlib.suppress(TypeError):  # The real method reports it.
        return connection.family in _NETWORKS and bytes(data[:2]) not in _TLS_RECORDS
    return False


# -- native clients --------------------------------------------------------------------------------


def _patch_native_clients(module: ModuleType) -> None:
    for owner, names in NATIVE_CLIENTS.items():
        module_name, _, class_name = owner.rpartition(".")
        kind = getattr(module, class_name, None) if module_name == module.__name__ else None
        if not isinstance(kind, type):
            continue
        # This is the only way to set attributes of types implemented in C.
        namespace = gc.get_referents(kind.__dict__)[0]
        for name in names.split():
            real = getattr(kind, name, None)
            if real is not None and not hasattr(real, _MARK):
                method = _native(owner.partition(".")[0], real)
                try:
                    setattr(kind, name, method)
                except TypeError:
                    namespace[name] = method
                    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


def _native(library: str, real: Any) -> Any:
    @functools.wraps(real)
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _user() is not None:
            note_connection(f"a server through {library}")
        elif STEP_CALL.get() is None and (run := acting_run()) is not None:
            is_known = run.has_noted(EVENT) and run.has_noted(CONNECTION)
            if not (is_known or is_housekeeping()):
                what = f"uses a connection of its own through {library}"
                run.note_own_io(what)
        return real(self, *args, **kwargs)

    setattr(method, _MARK, True)
    return method
