"""Notes each file of the user's code that a worker loads, reads or starts as a script (R17)."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import stat
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any

import quiesce.fsm
import quiesce.participants
import quiesce.storage
from quiesce._replay.patches import audit_events
from quiesce.jobs.launching import loaded_code
from quiesce.jobs.launching.user_code import Sources, library_folders

_OWN_PACKAGES = quiesce, quiesce.fsm, quiesce.participants, quiesce.storage
_SCRIPT_SUFFIXES = ".py", ".sh"
_SHELL_WORD = re.compile(r"""[^\s'";|&<>()=:]+""")


def record_loaded_code(path: Path, started_ns: int) -> None:
    """Append to this list for as long as the process lives.

    Args:
        started_ns: When the job's servers were started. A newer file counts as generated, as the
            programs that a model writes are.
    """
    with contextlib.suppress(OSError):  # The job's saves report a failing disk.
        recorder = _Recorder(path, started_ns)
        listeners: dict[str, Callable[..., None]] = {
            "exec": recorder.on_exec,
            "import": recorder.on_import,
            "open": recorder.on_open,
            "os.posix_spawn": lambda _, words, __: recorder.on_command(words),
            "os.system": lambda line: recorder.on_command([line]),
            "subprocess.Popen": lambda _, words, cwd, __: recorder.on_command(words, cwd),
        }
        for event, listener in listeners.items():
            audit_events.listen(event, partial(_without_errors, listener))


def _without_errors(listener: Callable[..., None], *args: Any) -> None:
    with contextlib.suppress(OSError, TypeError, ValueError):  # The real function reports them.
        listener(*args)


class _Recorder:
    def __init__(self, path: Path, started_ns: int) -> None:
        # Opening the list during a rollout would look like a side effect of that rollout.
        self._fd = os.open(path, loaded_code.APPENDING, 0o600)
        self._identity = os.fstat(self._fd)
        self._listed = loaded_code.read_list(path)
        self._started_ns = started_ns
        self._search_path = loaded_code.SearchPath()
        own = [Path(package.__path__[0]).resolve() for package in _OWN_PACKAGES]
        self._libraries = tuple(f"{folder}/" for folder in [*library_folders(), *own])
        self._temporary = f"{tempfile.gettempdir()}/"
        self._noted: set[str] = set()
        self._followed: set[str] = set()  # scripts and modules of other processes

    def on_exec(self, code: CodeType) -> None:
        if not code.co_filename.startswith("<"):  # An import may read only the cached bytecode.
            self._note(code.co_filename)

    def on_import(self, _name: str, extension_file: str | None, *_: object) -> None:
        if extension_file is not None:
            self._note(extension_file)

    def on_open(self, path: Any, _mode: str, flags: int) -> None:
        is_read = not isinstance(path, int) and flags & os.O_ACCMODE == os.O_RDONLY
        if is_read and (path := os.fsdecode(path)).endswith(".py"):
            self._note(path)

    def on_command(self, arguments: Any, cwd: Any = None) -> None:
        """Note the scripts that a command names, and the modules that they import."""
        texts = [os.fsdecode(argument) for argument in arguments]
        words = [word for text in texts for word in _SHELL_WORD.findall(text)]
        folder = os.path.abspath(os.fsdecode(cwd or ""))
        for script in (word for word in {*texts, *words} if word.endswith(_SCRIPT_SUFFIXES)):
            if self._note(path := os.path.join(folder, script)) and path.endswith(".py"):
                self._follow(path)
        for flag, module in itertools.pairwise(words):
            if flag == "-m" and module.replace(".", "").isidentifier():
                self._follow(f"{module}.__main__")

    def _follow(self, source: str) -> None:
        """Read a script or module and all that it imports, so that `on_open` notes those files."""
        if source not in self._followed:
            self._followed.add(source)
            if source.endswith(".py"):
                Sources().add_entry_point(source)
            else:
                Sources().add_modules([source])

    def _note(self, path: str) -> bool:
        """List a file if it is the user's own code, and return whether it is."""
        path = os.path.abspath(path)
        if path in self._noted:
            return True
        if not self._is_users(path):
            return False
        name = self._search_path.name_of(path)
        if ".cache" in name.split("/") or name.startswith(self._temporary):
            return False
        self._noted.add(path)  # Reading it comes back here.
        # A forked process may have closed the descriptor, and given its number to another file.
        if name not in self._listed and os.path.samestat(os.fstat(self._fd), self._identity):
            os.write(self._fd, loaded_code.LoadedFile(name, loaded_code.digest_of(path)).line())
        return True

    def _is_users(self, path: str) -> bool:
        if path.startswith(self._libraries) or "-packages/" in path or not os.path.exists(path):
            return False
        status = os.stat(path)
        is_older = stat.S_ISREG(status.st_mode) and status.st_ctime_ns < self._started_ns
        return is_older and not os.path.realpath(path).startswith(self._libraries)
