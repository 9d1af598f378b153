"""Notes each file of the user's code that a worker loads, reads or starts as a script."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any

from quiesce.jobs.launching import loaded_code
from quiesce.jobs.launching.user_code import Sources, is_users_file
from quiesce.replay.patches import audit_events
from quiesce.util.logs import logger

log = logger("quiesce.job")

_SCRIPT_SUFFIXES = ".py", ".sh"
_SHELL_WORD = re.compile(r"""[^\s'"`;|&<>(){}=:]+""")
_QUOTED = re.compile(r"""(?<=['"])[^'"\n]+(?=['"])""")
MAX_FOLDERS = 16  # in which the scripts of one command are looked for


def record_loaded_code(path: Path, started_ns: int) -> None:
    """Append to this list for as long as the process lives.

    Args:
        started_ns: When the job's servers were started. A newer file counts as generated, as the
            programs that a model writes are.
    """
    try:
        recorder = _Recorder(path, started_ns)
    except OSError as error:
        log.warning(
            "Cannot write %s (%s), so a restart may miss a change in your code. Make it a "
            "writable file, or delete it.",
            *(path, error.strerror),
        )
        return
    listeners: dict[str, Callable[..., None]] = {
        "exec": recorder.on_exec,
        "import": recorder.on_import,
        "open": recorder.on_open,
        "os.chmod": recorder.on_chmod,
        "os.posix_spawn": lambda _, words, __: recorder.on_command(words),
        "os.remove": recorder.on_change,
        "os.rename": lambda _, target, __, dir_fd: recorder.on_change(target, dir_fd),
        "os.system": lambda line: recorder.on_command([line]),
        "shutil.rmtree": recorder.on_rmtree,
        "subprocess.Popen": lambda _, words, cwd, __: recorder.on_command(words, cwd),
    }
    for event, listener in listeners.items():
        audit_events.listen(event, partial(_without_errors, listener))


def _without_errors(listener: Callable[..., None], *args: Any) -> None:
    with contextlib.suppress(Exception):  # The user's call must end as it would without quiesce.
        listener(*args)


class _Recorder:
    def __init__(self, path: Path, started_ns: int) -> None:
        # Opening the list during a rollout would look like a side effect of that rollout.
        self._fd = os.open(path, loaded_code.APPENDING, 0o600)
        self._identity = os.fstat(self._fd)
        self._listed = loaded_code.read_list(path)
        self._started_ns = started_ns
        self._search_path = loaded_code.SearchPath()
        self._noted: set[str] = set()
        self._followed: set[tuple[str, str]] = set()  # scripts and modules, with their folders

    def on_exec(self, code: CodeType) -> None:
        if not code.co_filename.startswith("<"):  # An import may read only the cached bytecode.
            self._note(code.co_filename)

    def on_import(self, _name: str, extension_file: str | None, *_: object) -> None:
        if extension_file is not None:
            self._note(extension_file)

    def on_open(self, path: Any, mode: str | None, flags: int) -> None:
        if isinstance(path, int) or not (path := os.fsdecode(path)).endswith(_SCRIPT_SUFFIXES):
            return
        if not flags & (os.O_TRUNC | os.O_APPEND):
            self._note(path)
        # The event of `os.open` has no mode, and does not say where its path begins.
        elif mode is not None and os.access(path, os.W_OK):
            self.on_change(path)

    def on_chmod(self, path: Any, *_: object) -> None:
        if (path := os.fsdecode(path)).endswith(_SCRIPT_SUFFIXES):  # It will look generated.
            self._note(path)

    def on_rmtree(self, folder: Any, dir_fd: int | None) -> None:
        prefix = f"{os.path.abspath(os.fsdecode(folder))}/"
        for path in list(self._noted):
            if dir_fd is None and path.startswith(prefix):
                self.on_change(path)

    def on_change(self, path: Any, dir_fd: int = -1) -> None:
        """Take a file off the list that the agent works on."""
        path = os.path.abspath(os.fsdecode(path))
        if dir_fd == -1 and path.endswith(_SCRIPT_SUFFIXES) and (name := self._name_of(path)):
            self._append(loaded_code.LoadedFile(name, path, loaded_code.GENERATED))

    def on_command(self, arguments: Any, cwd: Any = None) -> None:
        texts = [os.fsdecode(argument) for argument in arguments]
        self._note_scripts(texts, [os.path.abspath(os.fsdecode(cwd or ""))])

    def _note_scripts(self, texts: Sequence[str], folders: Sequence[str]) -> None:
        """Note the scripts that a command names, and those that they name or import in turn."""
        words = [word for text in texts for word in _SHELL_WORD.findall(text)]
        # A variable before a path may stand for any of the folders.
        names = {re.sub(r"^(\$\w+)?/", "", word) for word in words}
        names.update(texts, words, *map(_QUOTED.findall, texts))
        folders = list(folders)
        for before, word in itertools.pairwise(words):
            if before == "cd" and len(folders) < MAX_FOLDERS:
                inner = {os.path.normpath(os.path.join(folder, word)) for folder in folders}
                folders += filter(os.path.isdir, sorted(inner.difference(folders)))
            elif before == "-m" and self._is_new(word, folders[0]):
                Sources(folders).add_modules([f"{word}.__main__"])
        scripts = [name for name in names if name.endswith(_SCRIPT_SUFFIXES)]
        for folder, script in itertools.product(folders, scripts):
            path = os.path.abspath(os.path.join(folder, script))
            if not self._note(path):
                continue
            if path.endswith(".py") and self._is_new(path, ""):
                Sources().add_entry_point(path)  # It reads each import, and `on_open` sees that.
            elif path.endswith(".sh") and self._is_new(path, folders[0]):
                lines = Path(path).read_text(errors="replace").splitlines()
                self._note_scripts(lines, list(dict.fromkeys([*folders, os.path.dirname(path)])))

    def _is_new(self, script: str, folder: str) -> bool:
        is_new = (script, folder) not in self._followed
        self._followed.add((script, folder))
        return is_new

    def _note(self, path: str) -> bool:
        """List a file if it is the user's own code, and return whether it is."""
        path = os.path.abspath(path)
        if path not in self._noted and (name := self._name_of(path)):
            self._noted.add(path)  # Reading it comes back here.
            if name not in self._listed:
                self._append(loaded_code.LoadedFile(name, path, loaded_code.digest_of(path)))
        return path in self._noted

    def _name_of(self, path: str) -> str:
        """Return a file's name in the list, or "" if it is a library's or is generated."""
        if is_users_file(path) and os.stat(path).st_ctime_ns < self._started_ns:
            return self._search_path.name_of(path)
        return ""

    def _append(self, file: loaded_code.LoadedFile) -> None:
        # A forked process may have closed the descriptor, and given its number to another file.
        if os.path.samestat(os.fstat(self._fd), self._identity):
            os.write(self._fd, file.line())
