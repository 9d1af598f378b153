"""What a score has measured: the model, its sampling parameters and the agent's code."""

from __future__ import annotations

import ast
import hashlib
import json
import re
import shlex
import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path

from quiesce.participants.data_plane.plane import Row
from quiesce.participants.histories.history import History, turns_of
from quiesce.storage.journal.reply import Reply
from quiesce.storage.journal.trained_models import SENT_MODEL

DIGEST_CHARS = 12
_SERVED_MODEL = re.compile(rb'"model(?:Version)?"\s*:\s*"([^"\\]{1,256})"')


def models_of(calls: Sequence[Row], history: History) -> str:
    """Name the models of a rollout's turns, such as "gpt-4o (gpt-4o-2024-08-06)".

    The name in parentheses is the one in the replies, because a server can change what an alias
    stands for.
    """
    requested = sorted({call.get(SENT_MODEL, call["model"]) for call in calls} - {""})
    replies = (turn.outcome for turn in turns_of(history.journal))
    found = (_SERVED_MODEL.search(reply.body) for reply in replies if isinstance(reply, Reply))
    served = sorted({match[1].decode(errors="replace") for match in found if match})
    if requested and served and served != requested:
        return f"{', '.join(requested)} ({', '.join(served)})"
    return ", ".join(requested or served)


def sampling_of(calls: Sequence[Row]) -> str:
    """Return a rollout's sampling parameters as JSON, with a list for one that has varied."""
    by_call = [
        json.loads(text) for text in dict.fromkeys(call.get("sampling") for call in calls) if text
    ]
    parameters = {}
    for name in sorted({name for call in by_call for name in call}):
        values = (call.get(name) for call in by_call)
        distinct = list(dict.fromkeys(None if value is None else float(value) for value in values))
        parameters[name] = distinct[0] if len(distinct) == 1 else distinct
    return json.dumps(parameters) if calls else ""


def code_digest(objects: Iterable[str], command_lines: Iterable[str] = ()) -> str:
    """Return a digest of the user's code, without importing any of it.

    Args:
        objects: Names such as `module:function`. Their modules count, and so do the modules that
            those import, except for installed libraries.
        command_lines: They count themselves, and so do the host's files that they name.
    """
    digest = hashlib.sha256()
    sources = _Sources()
    for reference in objects:
        source, _, name = reference.rpartition(":")
        digest.update(name.encode() + b"\0")
        sources.add_entry_point(source)
    for line in command_lines:
        digest.update(line.encode(errors="replace") + b"\0")
        sources.add_files_named_in(line)
    for content in sorted(sources.digests.values()):
        digest.update(content)
    return digest.hexdigest()[:DIGEST_CHARS]


class _Sources:
    """Follows import statements, also those inside functions, through the user's own modules."""

    def __init__(self) -> None:
        self.digests: dict[Path, bytes] = {}
        self._search_path = [str(Path.cwd()), *sys.path]
        self._entry_packages: set[str] = set()
        self._seen: set[str] = set()
        libraries = [
            sysconfig.get_path("stdlib"),
            *site.getsitepackages(),
            site.getusersitepackages(),
        ]
        self._libraries = [Path(folder).resolve() for folder in libraries]

    def add_entry_point(self, source: str) -> None:
        """Add a module by its name or path. Its own package counts even if it is installed."""
        if source.endswith(".py"):
            path = Path(source).resolve()
            names = [] if path.stem == "__init__" else [path.stem]
            folder = path.parent
            while (folder / "__init__.py").is_file():
                names.insert(0, folder.name)
                folder = folder.parent
            self._search_path.insert(0, str(folder))
            self._read(path)  # Its name may be one that no import statement can spell.
            source = ".".join(names)
        self._entry_packages.add(source.partition(".")[0])
        self._add_modules([source])

    def add_files_named_in(self, command_line: str) -> None:
        try:
            words = shlex.split(command_line)
        except ValueError:
            words = command_line.split()
        for word in words:
            self._read(Path(word))

    def _add_modules(self, names: list[str]) -> None:
        while names:
            name = names.pop()
            if name in self._seen:
                continue
            self._seen.add(name)
            spec = self._find(name)
            if spec is not None and spec.origin and spec.has_location:
                text = self._read(Path(spec.origin))
                names += _imports_in(text, spec.parent) if spec.origin.endswith(".py") else ()
            if parent := name.rpartition(".")[0]:
                names.append(parent)

    def _find(self, name: str) -> ModuleSpec | None:
        """Return where a module is, or None if it is missing or belongs to a library."""
        top, *rest = name.split(".")
        if top == "quiesce" and top not in self._entry_packages:
            return None
        try:
            # The second search finds packages that are installed as editable.
            spec = PathFinder.find_spec(top, self._search_path) or find_spec(top)
        except (ImportError, ValueError):
            return None
        for part in rest:
            if spec is None or spec.submodule_search_locations is None:
                return None
            # The short name keeps Python from looking for the parent among the imported modules.
            spec = PathFinder.find_spec(part, list(spec.submodule_search_locations))
        if spec is None or spec.origin is None:
            return None
        spec.name = name
        is_library = any(map(Path(spec.origin).resolve().is_relative_to, self._libraries))
        return None if is_library and top not in self._entry_packages else spec

    def _read(self, path: Path) -> bytes:
        try:
            content = path.read_bytes() if path.is_file() else None
        except (OSError, ValueError):
            content = None
        if content is not None:
            self.digests[path.resolve()] = hashlib.sha256(content).digest()
        return content or b""


def _imports_in(source: bytes, package: str | None) -> Iterator[str]:
    """Yield the name of everything that this source imports, some of which are not modules."""
    try:
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                module = resolve_name("." * node.level + (node.module or ""), package)
                yield from (f"{module}.{alias.name}" for alias in node.names)
    except (SyntaxError, ValueError, ImportError):
        return  # The agent's own import reports it.
