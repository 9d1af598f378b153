"""Notices when a run starts a process, uses a Unix socket, or changes a file of the host.

An audit hook sees most of that. The functions whose events are missing or say too little are
patched. A replayed tool's session can take the place of the run.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import importlib
import multiprocessing.pool
import multiprocessing.process
import os
import re
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any

from quiesce.replay.context import STEP_CALL, environment_call
from quiesce.replay.patches import audit_events
from quiesce.replay.patches.attribution import (
    acting_run,
    is_housekeeping,
    is_in_step,
    watched_session,
)
from quiesce.replay.patches.connections import note_connection
from quiesce.replay.patches.replacing import replace
from quiesce.replay.temporary_files import note_shared
from quiesce.storage.journal.unrecorded import (
    CONNECTION,
    NEW_PATH,
    PROCESS,
    STEP_FILES,
    WRITE,
    UnrecordedKind,
)
from quiesce.util import portable

# It is for the whole process, because the steps of all rollouts may share a connection.
STEP_HAS_CONNECTED = threading.Event()
MAX_STATEMENT_CHARS = 1000  # that are searched for an id
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_DEVICE = re.compile(r"/proc/|/dev/(?!shm/)")
# `total_changes` misses changes to the schema, and counts those with RETURNING only later.
_SQL_WRITE = re.compile(
    r"(?:^|;)\s*(?:(?:insert|update|delete)\b[^;]*\breturning|alter|drop"
    r"|create(?!\s+temp|[\w\s]+\bif\s+not\s+exists))\s",
    re.IGNORECASE,
)


@functools.cache
def install() -> None:
    """Add the audit hook, which Python cannot remove again, and the patches."""
    for event, handler in _HANDLERS.items():
        audit_events.listen(event, partial(_observe, handler))
    replace(
        (multiprocessing.process.BaseProcess, "start", partial(_observed, _on_child)),
        (multiprocessing.pool.Pool, "_check_running", partial(_observed, _on_pool)),
        (ProcessPoolExecutor, "map", partial(_observed, _on_pool)),
        (os, "mkfifo", partial(_observed, _on_node)),
        (os, "mknod", partial(_observed, _on_node)),
        (os, "open", _os_open),
    )
    # `replace` allows one wrapper for each function, and this one may need another.
    executor: Any = ProcessPoolExecutor
    executor.submit = functools.wraps(executor.submit)(_observed(_on_submit, executor.submit))
    patched: tuple[Any, ...] = os.open, os.mkfifo, os.mknod
    os.supports_dir_fd.update(new for new in patched if new.__wrapped__ in os.supports_dir_fd)
    for name in ("dbm.gnu", "dbm.ndbm"):
        with contextlib.suppress(ImportError):
            replace((importlib.import_module(name), "open", partial(_observed, _on_dbm)))
    with contextlib.suppress(ImportError):
        _patch_sqlite(importlib.import_module("sqlite3"))


def _observe(handler: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if (run := acting_run() or watched_session()) is not None:
        # The real function reports bad arguments.
        with contextlib.suppress(OSError, TypeError, ValueError):
            handler(run, *args, **kwargs)


def _observed(handler: Callable[..., None], real: Any) -> Any:
    """Wrap a function, so that `handler` first gets the calling run and the arguments."""

    def function(*args: Any, **kwargs: Any) -> Any:
        _observe(handler, *args, **kwargs)
        return real(*args, **kwargs)

    return function


def _note(run: Any, kind: UnrecordedKind, what: str) -> None:
    if (call := environment_call()) is not None:  # It saves the run's temporary files.
        if kind == PROCESS and not is_housekeeping():
            call.note_effect(what)
        elif kind != STEP_FILES and not is_housekeeping("tempfile", "weakref"):
            call.has_effects = True
        return
    if is_in_step() and kind != STEP_FILES:
        return
    if run.has_noted(kind):
        return
    # `tempfile` probes folders, and finalizers run in whichever run is executing. A pool's
    # workers belong to no run, so the work that is submitted to them counts instead.
    if not is_housekeeping("tempfile", "weakref", "concurrent.futures.process"):
        run.note_unrecorded(kind, what.encode(errors="replace").decode())


# -- processes and sockets -------------------------------------------------------------------------


def _on_program(run: Any, program: Any, *details: Any) -> None:
    if is_in_step() and run.temporary_files.are_named_in([repr((program, details)).encode()]):
        _note(run, STEP_FILES, "runs a command on its temporary files in a step")
    # A whole command line, with its secrets, may have been passed as the program by mistake.
    name = os.path.basename(re.split(r"[\s=]", os.fsdecode(program))[0])
    _note(run, PROCESS, f"starts a process ({name})")


def _on_child(run: Any, *_: Any) -> None:
    if is_in_step() and run.temporary_files.exist():
        _note(run, STEP_FILES, "has a step whose process may change its temporary files")
    _note(run, PROCESS, "starts a process")


def _on_pool(run: Any, pool: Any, /, *_: Any, **__: Any) -> None:
    if not isinstance(pool, multiprocessing.pool.ThreadPool):
        _note(run, PROCESS, "uses a process pool without awaiting it")


def _on_submit(run: Any, pool: Any, /, *_: Any, **__: Any) -> None:
    if run is not watched_session() and not run.loop.is_this_thread():
        _on_pool(run, pool)


def _on_socket(run: Any, connection: socket.socket, address: Any) -> None:
    if is_in_step():
        STEP_HAS_CONNECTED.set()
    if connection.family == socket.AF_UNIX:
        name = os.fsdecode(address).replace("\0", "@")
        note_connection(f"the Unix socket {name}")
        _note(run, CONNECTION, f"connects to the Unix socket {name}")


# -- files -----------------------------------------------------------------------------------------


def _on_path(
    run: Any,
    path: Any,
    dir_fd: int | None = None,
    *,
    creates: bool = False,
    changes: bool = True,
    follows: bool = False,
    is_database: bool = False,
) -> None:
    """Note an action on a path, unless it can have no effect.

    Args:
        creates: Whether the action creates a path that is missing.
        changes: Whether it changes a path that exists.
        follows: Whether it acts on the target of a link.
        is_database: Whether it is one, whose keys may be ids.
    """
    if isinstance(path, int):  # The file was checked when it was opened.
        return
    path = _below(dir_fd, path)
    if _DEVICE.match(path):
        return
    if follows or not os.path.islink(path):
        path = os.path.realpath(path)
    else:
        path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    exists = os.path.lexists(path)
    if not (creates or (changes and exists)) or "/__pycache__" in path:
        return
    has_effect = changes or not exists
    if run.temporary_files.owns(path):
        if has_effect and is_in_step():
            _note(run, STEP_FILES, "changes its temporary files in a step")
        return
    if has_effect:
        Context().run(note_shared, path)
    # A path with an id exists already if a run that was lost has created it.
    if (is_database and not exists) or (creates and _has_id(run, path, is_new=not exists)):
        _note(run, NEW_PATH, f"creates {path}")
    elif has_effect:
        _note(run, WRITE, f"{'changes' if exists else 'creates'} {path}")


def _has_id(run: Any, text: str, *, is_new: bool) -> bool:
    is_needed = not (is_in_step() or run.has_noted(NEW_PATH))
    return is_needed and bool(run.may_have_named(text, is_new=is_new))


def _below(dir_fd: int | None, path: Any) -> str:
    folder = "" if dir_fd is None or dir_fd == -1 else os.path.realpath(portable.path_to(dir_fd))
    return os.path.join(folder, os.fsdecode(path))


def _on_open(run: Any, path: Any, _mode: Any, flags: int, dir_fd: int | None = None) -> None:
    if flags & _WRITING and not isinstance(path, int):
        path = _below(dir_fd, path)
        changes = not (flags & os.O_EXCL or os.path.isdir(path))
        _on_path(run, path, creates=bool(flags & os.O_CREAT), changes=changes, follows=True)


def _os_open(real: Any) -> Any:
    """Wrap `os.open`, whose audit event leaves out `dir_fd`."""

    def os_open(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> Any:
        if dir_fd is None:
            return real(path, flags, mode)
        _observe(_on_open, path, None, flags, dir_fd)
        return Context().run(real, path, flags, mode, dir_fd=dir_fd)

    return os_open


def _on_node(run: Any, path: Any, *_: Any, dir_fd: int | None = None, **__: Any) -> None:
    _on_path(run, path, dir_fd, creates=True, changes=False)


def _on_rename(run: Any, source: Any, target: Any, source_fd: int, target_fd: int) -> None:
    _on_path(run, source, source_fd)
    _on_path(run, target, target_fd, creates=True)


def _on_metadata(run: Any, path: Any, *others: Any) -> None:
    _on_path(run, path, others[-1], follows=True)


def _on_contents(run: Any, path: Any, *_: Any) -> None:
    _on_path(run, path, follows=True)


def _on_temporary(run: Any, path: Any) -> None:
    path = os.path.realpath(os.fsdecode(path))
    if not run.temporary_files.owns(path):
        Context().run(note_shared, path)
        if (environment_call() or not is_in_step()) and not os.path.lexists(path):
            run.temporary_files.add(path)
    elif is_in_step() and environment_call() is None:
        run.note_unrecorded(STEP_FILES, "adds temporary files in a step")


# -- databases, whose libraries open their files themselves ----------------------------------------


def _on_dbm(run: Any, path: Any, flags: str = "r", *_: Any) -> None:
    if not flags.startswith("r"):
        _on_path(run, path, creates=True, follows=True, is_database=True)


def _on_sqlite_connect(run: Any, database: Any) -> None:
    if not os.fsdecode(database).startswith((":memory:", "file:")):
        _on_path(run, database, creates=True, changes=False, is_database=True)


def _patch_sqlite(sqlite: Any) -> None:
    """Patch SQLite's classes in place, so that connections that are already open count too.

    A trace callback would be simpler, but can deadlock a connection that threads share.
    """
    execute = sqlite.Cursor.execute

    def on_statement(run: Any, connection: Any, changes_before: int, args: Any) -> None:
        with contextlib.suppress(sqlite.Error):
            if connection.total_changes != changes_before or _SQL_WRITE.search(args[0]):
                files = execute(sqlite.Cursor(connection), "PRAGMA database_list").fetchall()
                if (call := STEP_CALL.get()) and call.has_handle and not files[0][-1]:
                    call.note_change("database in memory changes")  # No fingerprint reads it.
                for path in filter(None, (row[-1] for row in files)):
                    _on_path(run, path)
                    # A name's looks are judged from its last slash on.
                    text = repr(args)[:MAX_STATEMENT_CHARS].replace("/", " ")
                    is_own = run.temporary_files.owns(os.path.realpath(path))
                    if not is_own and _has_id(run, text, is_new=False):
                        _note(run, NEW_PATH, f"stores an id in {path}")

    def watched(real: Any) -> Any:
        @functools.wraps(real)
        def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            if acting_run() is None and watched_session() is None:
                return real(self, *args, **kwargs)
            connection = self.connection if isinstance(self, sqlite.Cursor) else self
            changes = connection.total_changes
            cursor = real(self, *args, **kwargs)
            _observe(on_statement, connection, changes, args)
            return cursor

        return method

    for kind in (sqlite.Connection, sqlite.Cursor):
        namespace = gc.get_referents(kind.__dict__)[0]
        for name in ("execute", "executemany", "executescript"):
            namespace[name] = watched(namespace[name])
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


# `shutil`, `pathlib`, `pty` and `os.spawn*` are built on these.
_HANDLERS: dict[str, Callable[..., None]] = {
    "open": _on_open,
    "os.chmod": _on_metadata,
    "os.chown": _on_metadata,
    "os.fork": _on_child,
    "os.forkpty": _on_child,
    "os.link": lambda run, _, path, __, dir_fd: _on_node(run, path, dir_fd=dir_fd),
    "os.mkdir": lambda run, path, _, dir_fd: _on_node(run, path, dir_fd=dir_fd),
    "os.posix_spawn": _on_program,
    "os.remove": _on_path,
    "os.removexattr": _on_contents,
    "os.rename": _on_rename,
    "os.rmdir": _on_path,
    "os.setxattr": _on_contents,
    "os.symlink": lambda run, _, path, dir_fd: _on_node(run, path, dir_fd=dir_fd),
    "os.system": lambda run, command: _on_program(run, "sh", command),
    "os.truncate": _on_contents,
    "os.utime": _on_metadata,
    "socket.connect": _on_socket,
    "socket.sendto": _on_socket,
    "sqlite3.connect": _on_sqlite_connect,
    "subprocess.Popen": _on_program,
    "tempfile.mkdtemp": _on_temporary,
    "tempfile.mkstemp": _on_temporary,
}
