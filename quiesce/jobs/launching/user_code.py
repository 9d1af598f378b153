"""Finds the user's code that a job's workers run, as far as it can be seen before they start."""

from __future__ import annotations

import ast
import functools
import hashlib
import os
import shlex
import site
import sys
import sysconfig
import types
from collections.abc import Iterable, Iterator, MutableMapping, MutableSequence, MutableSet
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path

from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent
from quiesce.jobs.launching.serializing import MAIN, Serializer
from quiesce.jobs.tools import Tools, named_tools

DIGEST_CHARS = 12
_CONTAINERS = (MutableMapping, MutableSequence, MutableSet)


class WorkerCode:
    """What a job's agent and tools bring into its workers, as their pickles show it.

    Attributes:
        sources: Their source, without the values of their variables, which may hold an address or
            a time of this start.
    """

    def __init__(self, agent: Agent, tools: Tools) -> None:
        hosted = [tool for tool in named_tools(tools).values() if tool.app is not None]
        self._serializer = Serializer(records=True)
        self._serializer.dumps(agent, "the agent")
        for tool in hosted:
            self._serializer.dumps(tool, "a tool", imports_state=True)
        self.sources = Sources()
        for tool in hosted:
            if isinstance(tool.app, str):
                self.sources.add_object(tool.app)
        self._add_agent(agent.function if isinstance(agent, TerminalAgent) else agent)
        self._add_sent_code()

    def has_copy_of(self, owner: object) -> bool:
        """Return whether a worker gets its own copy of this object, or of a container in it."""
        attributes = getattr(owner, "__dict__", {}).values()
        containers = (value for value in attributes if isinstance(value, _CONTAINERS))
        for key in map(id, [owner, *containers]):
            address = self._serializer.addresses.get(key)
            is_imported = address and not address.script and address.module in self.sources.modules
            if is_imported or key in self._serializer.sent:
                return True
        return False

    def _add_agent(self, agent: Agent) -> None:
        if isinstance(agent, str):
            self.sources.add_object(agent)
        elif isinstance(agent, CommandAgent):
            words = agent.command if isinstance(agent.command, list | tuple) else ()
            for line in (shlex.join(map(str, words)) or agent.command, agent.check):
                if isinstance(line, str):
                    self.sources.add_command_line(line)
        elif isinstance(agent, types.FunctionType) and "<" not in agent.__qualname__:
            source = _script() if agent.__module__ == MAIN else agent.__module__
            self.sources.add_object(f"{source}:{agent.__qualname__}")
        else:  # The script may have given it arguments, such as a threshold.
            self.sources.read(Path(_script()))

    def _add_sent_code(self) -> None:
        sent = self._serializer.sent.values()
        modules = {*self._serializer.imported_modules, *map(_module_of, sent)}
        codes = [value for value in sent if type(value) is types.CodeType]
        # What attrs generates has a hash in it, which differs in each process.
        codes = [code for code in codes if not code.co_filename.startswith("<attrs")]
        files = {os.path.abspath(code.co_filename) for code in codes}
        self.sources.sent_files += filter(is_users_file, sorted(files))
        if _script():  # In a notebook, no function has a file that lasts.
            codes = [code for code in codes if not os.path.isfile(code.co_filename)]
            if MAIN in modules:
                self.sources.add_entry_point(_script())
        self.sources.texts += sorted(set(map(_instructions_of, codes)))
        self.sources.add_modules(sorted(modules - {MAIN, ""}))


def script_sources() -> Sources:
    """Return the main script, and the user's modules that it can import."""
    sources = Sources()
    if _script():
        sources.add_entry_point(_script())
    return sources


def _script() -> str:
    """Return the path of the main script, or "" if it has none."""
    path = str(getattr(sys.modules[MAIN], "__file__", ""))
    return path if path.endswith(".py") else ""


def _module_of(value: object) -> str:
    """Return the name of a module, or of the module of a function or class, or else ""."""
    if issubclass(type(value), types.ModuleType):
        return str(getattr(value, "__name__", ""))
    is_code = issubclass(type(value), type | types.FunctionType)
    return str(value.__module__ if is_code else type(value).__module__)


def _instructions_of(code: types.CodeType) -> str:
    """Describe a function without its place in a file. Its inner functions are left out."""
    constants = [
        sorted(map(repr, value)) if isinstance(value, frozenset) else value
        for value in code.co_consts
        if not isinstance(value, types.CodeType)
    ]
    return repr((code.co_code, code.co_names, constants))


def sources_of(objects: Iterable[str], command_lines: Iterable[str] = ()) -> Sources:
    """Return the user's code, without importing any of it.

    Args:
        objects: Names such as `module:function`. Their modules count, and so do the modules that
            those can import, except for installed libraries.
        command_lines: They count themselves, and so do the host's files that they name.
    """
    sources = Sources()
    for reference in objects:
        sources.add_object(reference)
    for line in command_lines:
        sources.add_command_line(line)
    return sources


def is_same_code(earlier: str, digest: str) -> bool:
    """Return whether two digests agree. An earlier release may have saved none."""
    return earlier in ("", digest)


def is_users_file(path: str) -> bool:
    """Return whether this is an existing file of neither Python, a library nor quiesce."""
    others = _folders_of_others()
    is_installed = "/site-packages/" in path or "/dist-packages/" in path
    if is_installed or path.startswith(others) or not os.path.isfile(path):
        return False
    return not os.path.realpath(path).startswith(others)


@functools.cache
def _folders_of_others() -> tuple[str, ...]:
    # In a checkout, these packages are folders of their own.
    packages = ("quiesce", "quiesce.fsm", "quiesce.participants", "quiesce.storage")
    own = (Path(sys.modules[name].__path__[0]).resolve() for name in packages)
    return tuple(f"{folder}/" for folder in [*_library_folders(), *own])


def _library_folders() -> list[Path]:
    folders = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    return [Path(folder).resolve() for folder in folders]


class Sources:
    """Follows import statements, also those inside functions, through the user's own modules."""

    def __init__(self, folders: Iterable[str] = ()) -> None:
        self.texts: list[str] = []  # what counts besides the files
        self.sent_files: list[str] = []  # of functions that workers get as pickles, and never open
        self.modules: set[str] = set()
        self.digests: dict[Path, bytes] = {}
        self._search_path = [*folders, str(Path.cwd()), *sys.path]
        self._entry_packages: set[str] = set()
        self._seen: set[str] = set()
        self._libraries = _library_folders()

    def digest(self) -> str:
        texts = [text.encode(errors="replace") + b"\0" for text in self.texts]
        content = b"".join([*texts, *sorted(self.digests.values())])
        return hashlib.sha256(content).hexdigest()[:DIGEST_CHARS]

    def files_beyond_digest(self) -> list[str]:
        """Return `sent_files`, and the agent's own packages if they are installed as libraries."""
        specs = filter(None, map(self._find, sorted(self._entry_packages - {"quiesce"})))
        folders = [Path(it) for spec in specs for it in spec.submodule_search_locations or ()]
        installed = filter(self._is_library, folders)
        return [*self.sent_files, *(str(file) for it in installed for file in it.rglob("*.py"))]

    def _is_library(self, file: Path) -> bool:
        return any(map(file.resolve().is_relative_to, self._libraries))

    def add_object(self, reference: str) -> None:
        source, _, name = reference.rpartition(":")
        self.texts.append(name)
        self.add_entry_point(source)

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
            self.read(path)  # Its name may be one that no import statement can spell.
            source = ".".join(names)
        self._entry_packages.add(source.partition(".")[0])
        self.add_modules([source])

    def add_command_line(self, command_line: str) -> None:
        self.texts.append(command_line)
        try:
            words = shlex.split(command_line)
        except ValueError:
            words = command_line.split()
        for word in words:
            self.read(Path(word))

    def add_modules(self, names: list[str]) -> None:
        while names:
            name = names.pop()
            if name in self._seen:
                continue
            self._seen.add(name)
            spec = self._find(name)
            if spec is not None and spec.origin and spec.has_location:
                self.modules.add(name)
                text = self.read(Path(spec.origin))
                if spec.origin.endswith(".py"):
                    names += _imports_in(text, spec.parent)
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
        is_library = self._is_library(Path(spec.origin))
        return None if is_library and top not in self._entry_packages else spec

    def read(self, path: Path) -> bytes:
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
