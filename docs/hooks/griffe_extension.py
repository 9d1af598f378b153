"""Show Griffe, which reads the source for the API reference, two things that it would miss.

They are the names in `a, b = 1, 2`, and the constructors that attrs generates. Both are spelled out
in the syntax tree before Griffe visits it.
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


class SpellOut(griffe.Extension):
    def on_module_node(self, *, node: ast.Module, **_: object) -> None:
        for scope in ast.walk(node):
            if isinstance(scope, ast.Module | ast.ClassDef | ast.FunctionDef):
                scope.body = [one for old in scope.body for one in single_assignments(old)]

    def on_class_node(self, *, node: ast.ClassDef, **_: object) -> None:
        has_constructor = any(getattr(member, "name", "") == "__init__" for member in node.body)
        for name, options in map(call_parts, node.decorator_list):
            if name in ATTRS_DECORATORS and not has_constructor:
                node.body.append(constructor(node, options))
