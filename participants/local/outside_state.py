"""Finds session state that lives in variables, files or processes, outside its pickle."""

from __future__ import annotations

import ast
import inspect
import os
import random
import textwrap
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import islice
from pathlib import Path
from types import CellType, CodeType, FunctionType
from typing import Any, Literal

from attrs import field, frozen

from quiesce.participants.local import libraries
from quiesce.participants.local.fingerprints import Fingerprint

# "effect" is a statement such as `log.append(line)`, whose result the method does not use.
Access = Literal["read", "assign", "effect"]
Name = tuple[str, ...]  # a dotted name
_SEEDING = ("seed", "manual_seed")
# No instance runs these. `checkpointed` adds the first, and Python 3.14 the others.
_OF_THE_CLASS = ("__init_subclass__", "__annotate__", "__annotate_func__")
MAX_OBJECTS = 200  # per variable; a large constant must not slow down every call
MAX_FILES = 64  # per session, for the same reason
_CLOCK_TICK_S = 0.02  # file times come from a coarser clock


# -- what a class's methods use, according to their source ---------------------------------------


@frozen
class Variable:
    """A module global, a class attribute or a variable of a closure."""

    name: str
    owner_id: int
    owner: Any = field(eq=False)

    def value(self) -> Any:
        """Return the variable's current value, or None if it is unset."""
        if isinstance(self.owner, CellType):
            with suppress(ValueError):  # it has no value yet
                return self.owner.cell_contents
            return None
        return (self.owner if type(self.owner) is dict else vars(self.owner)).get(self.name)


class _Usage:
    """What some methods of a class use, including through code of the same package that they call.

    Attributes:
        reads: Variables outside the instance that the methods read.
        assigns: Variables outside the instance that the methods assign.
        attributes: Names that the methods read on their instance.
        external: Functions and classes whose results come from another process.
        seeds: Functions that seed a random generator outside the instance.
    """

    def __init__(self, kind: type, methods: Iterable[str] | None) -> None:
        self.reads: set[Variable] = set()
        self.assigns: set[Variable] = set()
        self.attributes: set[str] = set()
        self.external: set[str] = set()
        self.seeds: set[str] = set()
        self._kind = kind
        self._pending: list[tuple[FunctionType, type | None]] = []
        self._follow_class(kind, methods)
        done = set()
        while self._pending:
            if (entry := self._pending.pop()) not in done:
                done.add(entry)
                self._read_function(*entry)

    def _follow_class(self, kind: type, methods: Iterable[str] | None = None) -> None:
        """Queue these methods (default: all) of a class and its non-library bases to analyse."""
        for base in kind.__mro__:
            if not libraries.is_library(base):
                members = dict(vars(base))
                for name in members if methods is None else methods:
                    if name not in _OF_THE_CLASS and (function := _function_of(members.get(name))):
                        self._pending.append((function, kind))

    def _read_function(self, function: FunctionType, kind: type | None) -> None:
        """Record the outside names that a function uses. `kind` is its class, for a method."""
        code = function.__code__
        instance = code.co_varnames[0] if kind and code.co_argcount else None
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        names, imports = _names_in(code)
        for (root, *rest), found in names:
            # A constructor runs again after a restore, and the pickle has what it computed.
            is_setup = code.co_name == "__init__" and found == "read"
            access: Access = "effect" if is_setup else found
            if kind and root in (instance, "super") and rest:
                self._use_member(kind, rest, access)
            elif root in imports:
                self._use_module(".".join([imports[root], *rest]), access)
            elif root in cells:
                self._use(cells[root], [root, *rest], access, function)
            elif root in function.__globals__ and root not in code.co_varnames + code.co_cellvars:
                self._use(function.__globals__, [root, *rest], access, function)

    def _use_member(self, kind: type, name: list[str], access: Access) -> None:
        """Record an access to a class's attribute, and queue it for analysis if it is code."""
        self._follow_class(kind, name[:1])
        if access == "read" and kind is self._kind:
            self.attributes.add(name[0])
        owner = next((base for base in kind.__mro__ if name[0] in vars(base)), None)
        if owner and not libraries.is_library(owner):
            is_descriptor = hasattr(vars(owner)[name[0]], "__get__")
            if not is_descriptor and (access != "assign" or name[1:]):
                self._use_data(Variable(name[0], id(owner), owner), name, access)

    def _use(self, owner: Any, name: list[str], access: Access, user: FunctionType) -> None:
        """Record an access by the function `user` to a global or closure variable in `owner`."""
        variable = Variable(name[0], id(owner), owner)
        value, package = variable.value(), libraries.package_of(user)
        function = _function_of(value)
        if not (function or isinstance(value, type) or inspect.ismodule(value) or _is_code(value)):
            self._use_data(variable, name, access)
        elif not libraries.is_within(module := libraries.module_of(value), (package,)):
            self._use_foreign(value, module, name, access, user)
        elif function:
            self._pending.append((function, None))
        elif isinstance(value, type) and name[1:]:
            self._use_member(value, name[1:], access)
            if access == "assign":
                self.assigns.add(Variable(name[1], id(value), value))
        elif isinstance(value, type):
            self._follow_class(value)
        elif inspect.ismodule(value) and name[1:]:
            self._use(vars(value), name[1:], access, user)

    def _use_foreign(
        self, value: Any, module: str, name: list[str], access: Access, user: FunctionType
    ) -> None:
        """Note that the function `user` uses `value` from another package, which is not analysed.

        `name` is the dotted name in the function's code, and `module` is where `value` is defined.
        """
        if inspect.ismodule(value) and name[1:] and name[1] in vars(value):
            is_known = libraries.is_library(value) or libraries.is_within(
                module, libraries.EXTERNAL
            )
            if not is_known:
                self._use(vars(value), name[1:], access, user)
                return
        own = [] if inspect.ismodule(value) else [value.__name__]
        self._use_module(".".join([module, *own, *name[1:]]), access)

    def _use_module(self, dotted: str, access: Access) -> None:
        """Note the use of a library name, such as `random.seed`, if it implies unsaved state.

        Such names seed a random generator, or belong to a library that talks to other processes.
        """
        if dotted.rpartition(".")[2] in _SEEDING:
            self.seeds.add(dotted)
        elif access == "read" and libraries.is_within(dotted, libraries.EXTERNAL):
            self.external.add(dotted)

    def _use_data(self, variable: Variable, name: list[str], access: Access) -> None:
        """Record that a variable is read, assigned, or used to seed a random generator."""
        if name[1:] and name[-1] in _SEEDING and access == "effect":
            self.seeds.add(".".join(name))
        if access == "read":
            self.reads.add(variable)
        elif access == "assign":
            self.assigns.add(variable)


# Returns what these methods of a class use. Pass None for all of its methods.
_usage_of: Callable[[type, tuple[str, ...] | None], _Usage] = lru_cache(1024)(_Usage)


def _function_of(member: Any) -> FunctionType | None:
    """Return the plain function behind a method, property or decorator, or None."""
    if isinstance(member, property):
        member = member.fget
    elif isinstance(member, cached_property):
        member = member.func
    # Static lookups, because a mock or a proxy has every attribute.
    while (inner := inspect.getattr_static(member, "__wrapped__", None)) is not None:
        member = member.__func__ if isinstance(member, staticmethod | classmethod) else inner
    return member if inspect.isfunction(member) else None


def _is_code(value: Any) -> bool:
    """Return whether a value is a C function or a library's bound method, like `random.seed`."""
    return inspect.isroutine(value) and hasattr(value, "__name__") and libraries.is_library(value)


@lru_cache(16384)
def _names_in(code: CodeType) -> tuple[set[tuple[Name, Access]], dict[str, str]]:
    """Return the dotted names in a function's body, and what the function itself imports."""
    try:
        (definition,) = ast.parse(textwrap.dedent(inspect.getsource(code))).body
    except (OSError, SyntaxError, TypeError, ValueError):
        definition = None
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
        return {((name,), "read") for name in code.co_names + code.co_freevars}, {}
    imports = {}
    for node in ast.walk(definition):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                bound = alias.name if alias.asname else alias.name.partition(".")[0]
                imports[alias.asname or bound] = prefix + bound
    return {name for node in definition.body for name in _accesses(node, "read")}, imports


def _accesses(node: ast.AST, access: Access) -> Iterator[tuple[Name, Access]]:
    """Yield each dotted name in a syntax tree, with how it is accessed."""
    if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
        access = "assign"
    if name := _dotted(node):
        yield name, access
        return
    if isinstance(node, ast.Expr):
        access = "effect"
    # In `a.b(x)[y].c()`, only `a.b` has the access of the statement. The rest is read.
    is_link = isinstance(node, ast.Expr | ast.Await | ast.Attribute | ast.Subscript)
    head = getattr(node, "value" if is_link else "func", None)
    types = (getattr(node, "type", None), getattr(node, "annotation", None))
    for child in ast.iter_child_nodes(node):
        if child not in types:
            yield from _accesses(child, access if child is head else "read")


def _dotted(node: ast.AST) -> Name:
    """Return the parts of `a.b.c`. `type(a)` and `a.__class__` count as `a`."""
    if isinstance(node, ast.Name):
        return (node.id,)
    if isinstance(node, ast.Attribute) and (head := _dotted(node.value)):
        return head if node.attr == "__class__" else (*head, node.attr)
    if isinstance(node, ast.Call) and _dotted(node.func) == ("super",):
        return ("super",)
    if isinstance(node, ast.Call) and _dotted(node.func) == ("type",) and len(node.args) == 1:
        return _dotted(node.args[0])
    return ()


# -- watching for changes ------------------------------------------------------------------------


class OutsideState:
    """Watches what a session's code reads outside of the session. Create it before the session.

    Args:
        saved_seeds: The seeding functions whose generators are saved with the rollout.
    """

    def __init__(self, saved_seeds: Collection[str] = ()) -> None:
        self._saved_seeds = saved_seeds
        self._began = time.time() - _CLOCK_TICK_S
        self._classes: set[type] = set()
        self._digests: dict[Variable, str] = {}
        self._assigned: set[Variable] = set()
        self._reason = ""

    def watch_classes(self, classes: Iterable[type]) -> None:
        """Start watching the globals and other outside state that these classes' code uses."""
        for kind in set(classes) - self._classes:
            self._classes.add(kind)
            if not libraries.is_library(kind) and not libraries.is_stateless(kind):
                codec = ("__getstate__",) if hasattr(kind, "__setstate__") else ()
                self._watch(kind, None, codec)

    def watch_shared(self, instance: object, methods: tuple[str, ...]) -> None:
        """Watch an instance that rollouts share. Its own attributes are outside of each session."""
        for name in (
            self._watch(type(instance), methods, ()) & getattr(instance, "__dict__", {}).keys()
        ):
            self._watch_variable(Variable(name, id(instance), instance))

    def find_change(self, paths: Iterable[str]) -> str:
        """Return why an environment depends on state that its pickle lacks, or "" if it does not.

        Examples are a global variable or a file that has changed.

        Args:
            paths: The files and folders that the environment's attributes refer to.
        """
        for variable, digest in self._digests.items():
            now = _fingerprint(variable)
            if now.handle:
                return f"it reads {variable.name!r}, which holds {now.handle}"
            if now.digest != digest:
                return f"it reads {variable.name!r}, which is outside of the session and changes"
        written = (path for path, at in _modification_times(paths) if at >= self._began)
        return self._reason or next((f"it names {path}, which changes" for path in written), "")

    def find_possible_change(self, paths: Iterable[str]) -> str:
        """Describe a variable, file or other outside state that might have changed, or return "".

        Use this for a saved state that was not checked for such changes when it was saved. `paths`
        has the files and folders that the environment refers to.
        """
        for variable in self._digests:
            if variable in self._assigned or not libraries.is_constant(variable.value()):
                return f"it reads {variable.name!r}, which is outside of the session"
        return self._reason or next((f"it names {path}" for path in paths), "")

    def _watch(
        self, kind: type, methods: tuple[str, ...] | None, codec: tuple[str, ...]
    ) -> set[str]:
        """Watch the outside state that `methods` (None for all) of the class `kind` use.

        Return the instance attributes that they read. `codec` names pickling methods, such as
        `__getstate__`. What those read is not watched, because it ends up in the pickle.
        """
        try:
            usage, saved = _usage_of(kind, methods), _usage_of(kind, codec)
        except Exception as error:  # noqa: BLE001  user code may refer to any kind of object
            self._reason = f"the code of {kind.__qualname__} cannot be analysed ({error!r})"
            return set()
        if usage.external and not saved.external:
            self._reason = f"it uses {min(usage.external)}, so its state may be in another process"
        if seeds := usage.seeds.difference(self._saved_seeds):
            self._reason = f"it seeds a shared random generator with {min(seeds)}"
        self._assigned |= usage.assigns
        for variable in usage.reads - saved.reads:
            self._watch_variable(variable)
        return usage.attributes

    def _watch_variable(self, variable: Variable) -> None:
        """Store a digest of the variable's value, so that a later change can be detected."""
        if variable not in self._digests and not _is_random_generator(variable.value()):
            found = _fingerprint(variable)
            self._digests[variable] = found.digest
            self.watch_classes(found.classes)


def _fingerprint(variable: Variable) -> Fingerprint:
    """Return a size-limited digest of the variable's current value."""
    return Fingerprint(variable.value(), max_objects=MAX_OBJECTS)


def _is_random_generator(value: Any) -> bool:
    """Return whether a value is a random generator, whose state need not be watched.

    Unless the environment seeds the generator, other random numbers after a restore do no harm.
    """
    return isinstance(value, random.Random) or libraries.module_of(value).startswith("numpy.random")


def _modification_times(paths: Iterable[str]) -> Iterator[tuple[str, float]]:
    """Yield (path, mtime) for these paths and the files below them, up to `MAX_FILES`."""
    pending = list(islice(paths, MAX_FILES))
    for path in pending:
        with suppress(OSError, ValueError):
            yield path, Path(path).stat().st_mtime
            with os.scandir(path) as entries:
                pending += [entry.path for entry in islice(entries, MAX_FILES - len(pending))]
