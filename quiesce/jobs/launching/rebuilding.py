"""Pickles the parts of clients that belong to one process, as new ones with the same settings.

A notebook cannot be imported, so its top-level clients and locks reach a worker only as copies.
"""

from __future__ import annotations

import asyncio
import copyreg
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

_LOCK = type(threading.Lock())
_REENTRANT_LOCK = type(threading.RLock())
_TLS_SETTINGS = (
    "check_hostname",  # It must be turned off before `verify_mode` can be.
    "verify_mode",
    "verify_flags",
    "options",
    "minimum_version",
    "maximum_version",
)


def reduce_as_new(value: Any) -> Any:
    """Return how pickle builds an unused equivalent of the value, or None if it needs none.

    Raises:
        TypeError: The value passes signals between threads, which a copy would never get.
    """
    kind = type(value)
    if kind is _LOCK:
        return threading.Lock, ()
    if kind is _REENTRANT_LOCK:
        return threading.RLock, ()
    if kind is asyncio.Lock:
        return kind, ()
    if kind is threading.local:
        return kind, (), vars(value)
    if kind in (threading.Semaphore, asyncio.Semaphore):
        return kind, (value._value,)
    if kind is threading.BoundedSemaphore:
        return kind, (value._initial_value,)
    if kind is asyncio.BoundedSemaphore:
        return kind, (value._bound_value,)
    if kind is threading.Condition:
        raise TypeError("processes cannot share a queue, an event or a condition")
    if kind is ThreadPoolExecutor:
        return kind, (value._max_workers, value._thread_name_prefix, *_initializer_of(value))
    if issubclass(kind, ssl.SSLContext):
        context = getattr(value, "_ctx", value)  # truststore wraps the real context.
        settings = {name: getattr(context, name) for name in _TLS_SETTINGS}
        authorities = b"".join(context.get_ca_certs(binary_form=True))
        return _tls_context, (kind, context.protocol, settings, authorities)
    if str(kind.__module__).startswith("httpcore") and hasattr(value, "_connections"):
        empty = {name: type(getattr(value, name))() for name in ("_connections", "_requests")}
        return copyreg.__newobj__, (kind,), vars(value) | empty  # type: ignore[attr-defined]
    return None


def _initializer_of(pool: Any) -> tuple[Any, Any]:
    if hasattr(pool, "_initializer"):  # before Python 3.14
        return pool._initializer, pool._initargs
    worker = pool._create_worker_context()
    return worker.initializer, worker.initargs


def _tls_context(
    kind: type[ssl.SSLContext], protocol: int, settings: dict[str, Any], authorities: bytes
) -> ssl.SSLContext:
    context = kind(protocol)
    for name, value in settings.items():
        setattr(context, name, value)
    if authorities:
        context.load_verify_locations(cadata=authorities)
    else:  # OpenSSL does not list those of the system's folder before it has needed them.
        context.load_default_certs()
    return context
