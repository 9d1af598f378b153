"""MkDocs hook that adds a page for each public module, with every name in its `__all__`.

The source is parsed and never imported, so the build needs none of the package's extras, and names
that a module imports only under `TYPE_CHECKING` are found too.
"""

from __future__ import annotations

import ast
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

PACKAGE = Path(__file__).parents[2] / "quiesce"
NAV_SECTION = "API"


def exported_names(source: Path) -> list[str]:
    for node in ast.parse(source.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return sorted(ast.literal_eval(node.value), key=str.lower)
    return []


def public_modules() -> dict[str, list[str]]:
    """Return the exported names of the package and of each module directly in it."""
    sources = {"quiesce": PACKAGE / "__init__.py"}
    sources |= {f"quiesce.{path.stem}": path for path in sorted(PACKAGE.glob("[!_]*.py"))}
    return {module: names for module, path in sources.items() if (names := exported_names(path))}


def page_path(module: str) -> str:
    return f"reference/api/{module}.md"


def page_text(module: str, names: list[str]) -> str:
    summary = f"::: {module}\n    options: {{members: false, show_root_heading: false}}"
    return "\n\n".join([f"# {module}", summary, *(f"::: {module}.{name}" for name in names)])


def on_config(config: MkDocsConfig) -> None:
    (section,) = [entry[NAV_SECTION] for entry in config.nav if NAV_SECTION in entry]
    section.extend({module: page_path(module)} for module in public_modules())


def on_files(files: Files, config: MkDocsConfig) -> None:
    for module, names in public_modules().items():
        files.append(File.generated(config, page_path(module), content=page_text(module, names)))
