"""Describes the public API: the modules of `quiesce` and their names, commands and HTTP routes."""

from __future__ import annotations

import argparse
import ast
import enum
import functools
import importlib
import inspect
import io
import json
import os
import pkgutil
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any, get_origin
from unittest import mock

from attrs import asdict

import quiesce
from quiesce import Config
from quiesce.cli import main

OPENAPI = Path(quiesce.__file__).parents[1] / "specs" / "openapi.json"
INSIDE = ("fsm", "participants", "storage")  # These packages are internal.
# Each Python version reports a different signature for calling an enum. This is the one from 3.11.
ENUM_CALL = "(value, names=..., *, module=..., qualname=..., type=..., start=..., boundary=...)"
Names = dict[str, Any]  # A value is a function's signature, a class's members, or None.


def surface() -> dict[str, Any]:
    return {
        "modules": {one: names_of(module, _public(module)) for one, module in modules().items()},
        "pickled": pickled(),
        "defaults": asdict(Config()),
        "commands": commands(),
        "routes": routes(),
        "argument_defaults": {
            name: argument_defaults(module, _public(module)) for name, module in modules().items()
        },
        "flag_defaults": flag_defaults(),
    }


def modules() -> dict[str, Any]:
    found = [one.name for one in pkgutil.iter_modules(quiesce.__path__)]
    inside = [f"quiesce.{one}" for one in found if one[0] != "_" and one not in INSIDE]
    return {name: importlib.import_module(name) for name in ["quiesce", *inside]}


def names_of(module: Any, names: Iterable[str]) -> Names:
    return {name: _told(getattr(module, name)) for name in sorted(names) if hasattr(module, name)}


def argument_defaults(module: Any, names: Iterable[str]) -> dict[str, str]:
    """Return the literal defaults of these functions and classes, and of the classes' methods."""
    things = {name: getattr(module, name, None) for name in sorted(names)}
    for name, kind in list(things.items()):
        if inspect.isclass(kind):
            things |= {f"{name}.{member}": getattr(kind, member, None) for member in _members(kind)}
    found = {}
    for name, thing in things.items():
        is_ours = (getattr(thing, "__module__", None) or "").startswith("quiesce")
        if is_ours and _signature(thing) not in (None, ENUM_CALL):
            for parameter in inspect.signature(thing).parameters.values():
                if literal := _literal(parameter.default):
                    found[f"{name}({parameter.name})"] = literal
    return found


def _literal(value: object) -> str | None:
    """Return the value's source if it is a literal, which reads the same in every process."""
    with suppress(ValueError, SyntaxError):
        ast.literal_eval(repr(value))
        return repr(value)
    return None


def pickled() -> dict[str, str]:
    """Map each public class and function to the module and name that a pickle stores for it."""
    found = {}
    for module in modules().values():
        for name in getattr(module, "__all__", ()):
            thing = getattr(module, name)
            if inspect.isclass(thing) or inspect.isfunction(thing):
                found[f"{module.__name__}.{name}"] = f"{thing.__module__} {thing.__qualname__}"
    return found


def _public(module: Any) -> set[str]:
    """Return the module's `__all__`, or else the public names that its source defines."""
    if hasattr(module, "__all__"):
        return set(module.__all__)
    found = set()
    for node in ast.parse(Path(module.__file__).read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            found.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            found |= {one.id for to in targets for one in ast.walk(to) if isinstance(one, ast.Name)}
    return {name for name in found if not name.startswith("_")}


def _told(thing: Any) -> Any:
    if inspect.isclass(thing):
        return {"()": _signature(thing), **{name: _member(thing, name) for name in _members(thing)}}
    return _signature(thing) if callable(thing) and get_origin(thing) is None else None


def _signature(function: Callable[..., Any]) -> str | None:
    """Return the signature without type annotations, and with `...` for each default."""
    if isinstance(function, enum.EnumType):
        return ENUM_CALL
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # It is implemented in C.
        return None
    plain = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...)
        for one in signature.parameters.values()
    ]
    return str(inspect.Signature(plain)).replace("Ellipsis", "...")


def _members(kind: type) -> list[str]:
    """Return the class's public members, including instance attributes that its methods set."""
    found = {name for one in kind.__mro__ if one.__module__ != "builtins" for name in _own(one)}
    return sorted(name for name in found if not name.startswith("_"))


@functools.cache
def _own(kind: type) -> set[str]:
    found = {*vars(kind), *inspect.get_annotations(kind)}
    with suppress(OSError, TypeError):  # A class that is implemented in C has no source.
        tree = ast.parse(textwrap.dedent(inspect.getsource(kind)))
        found |= {
            node.attr
            for node in ast.walk(tree)
            if isinstance(node, ast.Attribute)
            and isinstance(node.ctx, ast.Store)
            and isinstance(node.value, ast.Name)
            and node.value.id == "self"
        }
    return found


def _member(kind: type, name: str) -> Any:
    found = getattr(kind, name, None)
    return _signature(found) if inspect.isroutine(found) else None


def commands() -> dict[str, Any]:
    """Return each command's options from its help, with their choices, metavar or None."""
    names = re.findall(r"^    ([a-z]\S*)(?: \((\S+)\))?", _help(), re.MULTILINE)
    return {name: _options(_full_usage(name)) for both in names for name in both if name}


def flag_defaults() -> dict[str, str | None]:
    """Return every spelling of each command's flags, with its default if that is a literal."""
    found = {}
    for command in commands():
        for action in _parser_of(command)._actions:
            if action.dest != "help":
                for flag in action.option_strings:
                    found[f"{command} {flag}"] = _literal(action.default)
    return found


def _parser_of(command: str) -> argparse.ArgumentParser:
    with mock.patch.object(argparse.ArgumentParser, "print_help", autospec=True) as print_help:
        _help(command)
    return print_help.call_args.args[0]


def _full_usage(command: str) -> str:
    """Return the usage that argparse generates, even if the command's help has a shorter one."""
    parser = _parser_of(command)
    parser.usage = None
    with mock.patch.dict(os.environ, COLUMNS="9999"):
        return parser.format_usage()


def _help(*command: str) -> str:
    said = io.StringIO()
    with redirect_stdout(said), suppress(SystemExit), mock.patch.dict(os.environ, COLUMNS="9999"):
        main([*command, "--help"])
    return said.getvalue()


def _options(said: str) -> dict[str, Any]:
    usage = said.partition("\n\n")[0].partition(" [-h]")[2]
    values = re.compile(r"\{[^}]*\}|\w+")
    options = re.compile(rf"(--[\w-]+)(?: \[?({values.pattern}))?")
    given = enumerate(values.findall(options.sub("", usage)))
    return {str(name): _choices(value) for name, value in [*options.findall(usage), *given]}


def _choices(value: str) -> Any:
    return value.strip("{}").split(",") if value.startswith("{") else value or None


def routes() -> list[str]:
    paths = json.loads(OPENAPI.read_text(encoding="utf-8"))["paths"]
    return sorted(f"{verb.upper()} {path}" for path, verbs in paths.items() for verb in verbs)


def lacking(now: Any, before: Any, where: str) -> Iterator[str]:
    """Yield each part of `before` that is missing or incompatible in `now`. Additions are fine."""
    if isinstance(before, dict) and isinstance(now, dict):
        for name, one in before.items():
            if name in now:
                yield from lacking(now[name], one, f"{where}.{name}")
            else:
                yield f"{where}.{name}"
    elif isinstance(before, list) and isinstance(now, list):
        yield from (f"{where}: {one}" for one in before if one not in now)
    elif isinstance(before, str) and before.startswith("("):
        if not isinstance(now, str) or not _takes(now, before):
            yield f"{where}{before}, which is {now}"
    elif type(now) is not type(before):
        yield f"{where}: {before}, which is {now}"


def _takes(now: str, before: str) -> bool:
    """Return whether every call that fits `before` also fits `now`, with the same meaning."""
    new, old = map(_parameters, (now, before))
    places = [name for name, one in old.items() if one.kind <= one.POSITIONAL_OR_KEYWORD]
    return (
        list(new)[: len(places)] == places
        and all(
            name in new and new[name].kind in (one.kind, one.POSITIONAL_OR_KEYWORD)
            for name, one in old.items()
        )
        and all(
            one.default is not one.empty
            or one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
            or (name in old and old[name].default is one.empty)
            for name, one in new.items()
        )
    )


def _parameters(signature: str) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(eval(f"lambda {signature[1:-1]}: None")).parameters
