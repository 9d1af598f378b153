"""Adapt Griffe, which reads the source for the API reference, to this code base.

It would miss the names in `a, b = 1, 2` and the constructors that attrs generates, so both are
spelled out in the syntax tree. It would also list the internals that servers share with their base
classes, so members without a docstring are hidden, except for fields, properties and the
methods of protocols.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

import griffe

ATTRS_DECORATORS = {"define", "frozen"}


def single_assignments(statement: ast.stmt) -> Iterator[ast.stmt]:
    match statement:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
            for target, value in zip(targets, values, strict=True):
                yield ast.copy_location(ast.Assign([target], value), statement)
        case _:
            yield statement


def call_parts(node: ast.expr) -> tuple[str, dict[str | None, str]]:
    """Return the name and the keyword arguments of `name`, `module.name` or `name(...)`."""
    callee, keywords = (node.func, node.keywords) if isinstance(node, ast.Call) else (node, [])
    name = ast.unparse(callee).rpartition(".")[2]
    return name, {keyword.arg: ast.unparse(keyword.value) for keyword in keywords}


def field_options(value: ast.expr | None) -> dict[str | None, str]:
    """Return the arguments of `attrs.field` that this value of a field stands for."""
    if value is None:
        return {}
    name, options = call_parts(value)
    if name == "field":
        return {"default": "...", **options} if "factory" in options else options
    return {"default": "..." if name == "Factory" else ast.unparse(value)}


def constructor(cls: ast.ClassDef, class_options: dict[str | None, str]) -> ast.stmt:
    positional, keyword_only = ["self"], []
    for field in cls.body:
        if not isinstance(field, ast.AnnAssign) or "ClassVar" in ast.unparse(field.annotation):
            continue
        options = class_options | field_options(field.value)
        if options.get("init") == "False":
            continue
        parameter = f"{ast.unparse(field.target).lstrip('_')}: {ast.unparse(field.annotation)}"
        parameter += f" = {options['default']}" if "default" in options else ""
        (keyword_only if options.get("kw_only") == "True" else positional).append(parameter)
    parameters = [*positional, "*", *keyword_only] if keyword_only else positional
    return ast.parse(f"def __init__({', '.join(parameters)}): ...").body[0]


class Quiesce(griffe.Extension):
    def on_module_node(self, *, node: ast.Module, **_: object) -> None:
        for scope in ast.walk(node):
            if isinstance(scope, ast.Module | ast.ClassDef | ast.FunctionDef):
                scope.body = [one for old in scope.body for one in single_assignments(old)]

    def on_class_node(self, *, node: ast.ClassDef, **_: object) -> None:
        has_constructor = any(getattr(member, "name", "") == "__init__" for member in node.body)
        for name, options in map(call_parts, node.decorator_list):
            if name in ATTRS_DECORATORS and not has_constructor:
                node.body.append(constructor(node, options))

    def on_class_members(self, *, node: ast.ClassDef, cls: griffe.Class, **_: object) -> None:
        if any("Protocol" in ast.unparse(base) for base in node.bases):
            return
        fields = {
            ast.unparse(line.target if isinstance(line, ast.AnnAssign) else line.targets[0])
            for line in node.body
            if isinstance(line, ast.AnnAssign | ast.Assign)
        }
        for name, member in list(cls.members.items()):
            if name in (*fields, "__init__") or member.is_alias:
                continue
            if not member.docstring and "property" not in member.labels:
                cls.del_member(name)
