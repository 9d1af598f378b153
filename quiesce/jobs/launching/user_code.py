"""Finds the user's code that a job's workers run, and tells its versions apart."""

from __future__ import annotations

import ast
import hashlib
import os
import re
import shlex
import site
import sys
import sysconfig
import types
from collections.abc import Iterable, Iterator, MutableMapping, MutableSequence, MutableSet
from fnmatch import fnmatchcase
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path

from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent
from quiesce.jobs.launching.serializing import MAIN, Serializer
from quiesce.jobs.tools import Tools, named_tools

DIGEST_CHARS = 12
_CONTAINERS = (MutableMapping, MutableSequence, MutableSet)
_LOADS_BY_NAME = {"import_module", "__import__"}
_LOADERS = {*_LOADS_BY_NAME, "spec_from_file_location", "SourceFileLoader", "runpy"}
_CHANGES_PATH = re.compile(rb"\bsys\.path\b|\baddsitedir\b|from sys import .*\bpath\b")
_NOT_SOURCE = {"pyvenv.cfg", "conda-meta", "root.json"}  # in an environment or a job's folder
_LEVELS_WITHOUT_CODE = 4  # A search goes no deeper, so that it lists no large data set.


class WorkerCode:
    """What a job's agent and tools bring into its workers, as their pickles show it.

    Attributes:
        digest: It changes with their source, but not with the values of their variables, which may
            hold an address or a time of this start.
    """

    def __init__(self, agent: Agent, tools: Tools) -> None:
        hosted = [tool for tool in named_tools(tools).values() if tool.app is not None]
        self._serializer = Serializer(records=True)
        self._serializer.dumps(agent, "the agent")
        for tool in hosted:
            self._serializer.dumps(tool, "a tool", imports_state=True)
        self._sources = _Sources()
        for tool in hosted:
            if isinstance(tool.app, str):
                self._sources.add_object(tool.app)
        self._add_agent(agent.function if isinstance(agent, TerminalAgent) else agent)
        self._add_sent_code()
        self.digest = self._sources.digest()

    def has_copy_of(self, owner: object) -> bool:
        """Return whether a worker gets its own copy of this object, or of a container in it."""
        attributes = getattr(owner, "__dict__", {}).values()
        containers = (value for value in attributes if isinstance(value, _CONTAINERS))
        for key in map(id, [owner, *containers]):
            address = self._serializer.addresses.get(key)
            is_imported = address and not address.script and address.module in self._sources.modules
            if is_imported or key in self._serializer.sent:
                return True
        return False

    def _add_agent(self, agent: Agent) -> None:
        if isinstance(agent, str):
            self._sources.add_object(agent)
        elif isinstance(agent, CommandAgent):
            words = agent.command if isinstance(agent.command, list | tuple) else ()
            for line in (shlex.join(map(str, words)) or agent.command, agent.check):
                if isinstance(line, str):
                    self._sources.add_command_line(line)
        elif isinstance(agent, types.FunctionType) and "<" not in agent.__qualname__:
            source = _script() if agent.__module__ == MAIN else agent.__module__
            self._sources.add_object(f"{source}:{agent.__qualname__}")
        else:  # The script may have given it arguments, such as a threshold.
            self._sources.read(Path(_script()))

    def _add_sent_code(self) -> None:
        sent = self._serializer.sent.values()
        modules = {*self._serializer.imported_modules, *map(_module_of, sent)}
        if MAIN in modules and _script():
            self._sources.add_entry_point(_script())
        elif MAIN in modules:  # A notebook's functions have no file.
            codes = [value for value in sent if type(value) is types.CodeType]
            if any(_LOADERS.intersection(code.co_names) for code in codes):
                self._sources.computed.add("*")
            self._sources.texts += sorted(set(map(_instructions_of, codes)))
        self._sources.add_modules(sorted(modules - {MAIN, ""}))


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


def code_digest(objects: Iterable[str], command_lines: Iterable[str] = ()) -> str:
    """Return a digest of the user's code, without importing any of it.

    Args:
        objects: Names such as `module:function`. Their modules count, and so do the modules that
            those can import, except for installed libraries.
        command_lines: They count themselves, and so do the host's files that they name.
    """
    sources = _Sources()
    for reference in objects:
        sources.add_object(reference)
    for line in command_lines:
        sources.add_command_line(line)
    return sources.digest()


def is_same_code(earlier: str, digest: str) -> bool:
    """Return whether two digests agree. An earlier release has saved the first part, or nothing."""
    return earlier in ("", digest, digest.partition("-")[0])


class _Sources:
    """Follows import statements, also those inside functions, through the user's own modules."""

    def __init__(self) -> None:
        self.texts: list[str] = []  # what counts besides the files
        self.modules: set[str] = set()
        self.digests: dict[Path, bytes] = {}
        self.computed: set[str] = set()  # patterns of the names that are imported by a call
        self._changes_path = False
        self._search_path = [str(Path.cwd()), *sys.path]
        self._entry_packages: set[str] = set()
        self._seen: set[str] = set()
        libraries = [
            sysconfig.get_path("stdlib"),
            *site.getsitepackages(),
            site.getusersitepackages(),
        ]
        self._libraries = [Path(folder).resolve() for folder in libraries]

    def digest(self) -> str:
        """Return the digest. It has a second part if the code finds modules at run time."""
        texts = [text.encode(errors="replace") + b"\0" for text in self.texts]
        content = b"".join([*texts, *sorted(self.digests.values())])
        digest = hashlib.sha256(content).hexdigest()[:DIGEST_CHARS]
        if not (self.computed or self._changes_path):
            return digest
        self._add_reachable_files()
        content = b"".join(sorted(set(self.digests.values())))  # A backup copy is no change.
        return f"{digest}-{hashlib.sha256(content).hexdigest()[:DIGEST_CHARS]}"

    def _add_reachable_files(self) -> None:
        """Add each file of the user's projects that an import may name, from whatever folder."""
        self._add_named_modules()
        own = [path for path in self.digests if path.suffix == ".py" and not self._is_library(path)]
        on_path = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        roots = {Path.cwd(), *map(Path, on_path), *map(_project_of, {path.parent for path in own})}
        files = {file for root in roots for file in _python_files(root.resolve())}
        files = {file for file in files if not self._is_library(file)} - {Path(_script()).resolve()}
        while found := set(filter(self._may_be_imported, files)):
            files -= found
            for file in found:
                text = self.read(file)
                if "*" not in self.computed:  # Otherwise all files count, and parsing is slow.
                    # Relative imports get names that begin at the root of the file system.
                    self.add_modules(self._imports_of(file, text, ".".join(file.parent.parts[1:])))
            self._add_named_modules()

    def _add_named_modules(self) -> None:
        """Add the modules and packages that the patterns spell out, wherever they are."""
        while names := {re.sub(r"\.?\w*\*.*", "", it) for it in self.computed} - self._seen - {""}:
            self.add_modules(sorted(names))

    def _may_be_imported(self, file: Path) -> bool:
        parts = file.parent.parts if file.stem == "__init__" else file.with_suffix("").parts
        names = {".".join(parts[start:]) for start in range(1, len(parts))}
        is_computed = any(fnmatchcase(name, wanted) for name in names for wanted in self.computed)
        return is_computed or not names.isdisjoint(self._seen)

    def _imports_of(self, file: Path, source: bytes, package: str | None) -> list[str]:
        """Return the names in a file's import statements, and note what else it may import."""
        try:
            nodes = list(ast.walk(ast.parse(source)))
        except (SyntaxError, ValueError):
            return []  # The agent's own import reports it.
        if not self._is_library(file):
            self._changes_path |= bool(_CHANGES_PATH.search(source))
            if any(loader.encode() in source for loader in _LOADERS):
                self.computed.update(_computed_imports(nodes))
        return list(_imports_in(nodes, package))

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
                    names += self._imports_of(Path(spec.origin), text, spec.parent)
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


def _imports_in(nodes: list[ast.AST], package: str | None) -> Iterator[str]:
    """Yield the name of everything that this source imports, some of which are not modules."""
    try:
        for node in nodes:
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                module = resolve_name("." * node.level + (node.module or ""), package)
                yield from (f"{module}.{alias.name}" for alias in node.names)
    except (ValueError, ImportError):
        return  # The agent's own import reports it.


def _computed_imports(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield a pattern of module names for each use of a function that loads code."""
    calls = {node.func: node for node in nodes if isinstance(node, ast.Call)}
    for node in nodes:
        is_renamed = isinstance(node, ast.alias) and node.asname and node.name in _LOADERS
        if is_renamed or (isinstance(node, ast.ImportFrom) and node.module in _LOADERS):
            yield "*"
        elif isinstance(node, ast.Name | ast.Attribute):
            name = node.id if isinstance(node, ast.Name) else node.attr
            call = calls.get(node)
            if name in _LOADS_BY_NAME and call and len(call.args) == 1 and not call.keywords:
                yield _pattern_of(call.args[0])
            elif name in _LOADERS:
                yield "*"


def _pattern_of(text: ast.expr) -> str:
    """Return the text of an expression, with "*" for each part that is not a literal."""
    if isinstance(text, ast.JoinedStr):
        return "".join(map(_pattern_of, text.values))
    if isinstance(text, ast.BinOp) and isinstance(text.op, ast.Add):
        return _pattern_of(text.left) + _pattern_of(text.right)
    return str(text.value) if isinstance(text, ast.Constant) else "*"


def _project_of(folder: Path) -> Path:
    """Return the checkout that a folder is in, or else the folder above its packages."""
    above = [folder, *folder.parents]
    for parent in above:
        if any(os.path.exists(parent / name) for name in (".git", "pyproject.toml")):
            return parent
    return next((it for it in above if not os.path.exists(it / "__init__.py")), folder)


def _python_files(folder: Path, levels_left: int = _LEVELS_WITHOUT_CODE) -> Iterator[Path]:
    """Yield the source files below a folder, except in hidden folders, mounts and environments."""
    try:
        with os.scandir(folder) as listing:
            entries = [entry for entry in listing if not entry.name.startswith(".")]
        folders = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
    except OSError:
        return
    files = [folder / entry.name for entry in entries if entry.name.endswith(".py")]
    yield from files
    if levels_left := _LEVELS_WITHOUT_CODE if files else levels_left - 1:
        for name in folders:
            is_source = not any(os.path.exists(folder / name / sign) for sign in _NOT_SOURCE)
            if is_source and not os.path.ismount(folder / name):
                yield from _python_files(folder / name, levels_left)
