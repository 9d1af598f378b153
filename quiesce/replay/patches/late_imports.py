"""Patches a module when it is imported, so that a process that never uses it need not load it."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Mapping
from contextvars import Context
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Patch = Callable[[ModuleType], None]


class PatchingFinder:
    """An import hook that executes some modules outside any run, and then patches them.

    An import would otherwise use up clock reads and entropy of whichever run comes first.

    Args:
        patches: By module name, what to call before the importing code gets that module.
    """

    def __init__(self, patches: Mapping[str, Patch | None]) -> None:
        self._patches = patches
        self._finding = set[tuple[int, str]]()  # Another hook may ask all hooks in turn.

    def install(self) -> None:
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        search = threading.get_ident(), name
        if name not in self._patches or search in self._finding:
            return None
        self._finding.add(search)
        try:
            return self._patching_spec(name, path, target)
        finally:
            self._finding.remove(search)

    def _patching_spec(self, name: str, path: Any, target: Any) -> ModuleSpec | None:
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                loader: Any = spec.loader and _PatchingLoader(spec.loader, self._patches[name])
                spec.loader = loader
                return spec
        return None


class _PatchingLoader:
    def __init__(self, loader: Any, patch: Patch | None) -> None:
        self._loader = loader
        self._patch = patch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        Context().run(self._loader.exec_module, module)
        if self._patch is not None:
            Context().run(self._patch, module)
