"""Keeps the former names of moved modules importable, for released programs and for pickles."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

_POLICY = "participants.gym.servers.policy"
# Each former name and the present one, both below `quiesce`.
MOVED = {
    "blocking": "_engine.blocking",
    "engine": "_engine.engine",
    "estimate": "_engine.estimate",
    "failures": "_engine.failures",
    "finding": "_query",
    "finding.search": "_query.search",
    "history": "_monitoring.history",
    "inspection": "_query.inspection",
    "page": "_monitoring.page",
    "picture": "_monitoring.page",
    "planning": "_engine.planning",
    "preemption": "_engine.preemption",
    "rehearsal": "_query.inspection",
    "timeline": "_monitoring.timeline",
    "watch": "_monitoring.watch",
    f"{_POLICY}.formats": "participants.rollouts.model_apis",
    f"{_POLICY}.formats.reply_format": "participants.rollouts.model_apis.api",
    f"{_POLICY}.freezing": f"{_POLICY}.model_servers",
    "participants.transfer_queue.sink": "participants.transfer_queue.cluster",
}
_FULL_NAMES = {f"quiesce.{old}": f"quiesce.{new}" for old, new in MOVED.items()}


class _AliasImporter:
    """Redirects the import of a moved module's old name to the same module at its new name."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Claim the import if `name` is the former name of a module, and otherwise return None."""
        return ModuleSpec(name, self) if name in _FULL_NAMES else None  # type: ignore[arg-type]

    def create_module(self, _: ModuleSpec) -> None:
        # None makes Python create a placeholder, which `exec_module` replaces.
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        """Replace the placeholder in `sys.modules` with the module from its new location."""
        name = placeholder.__name__
        sys.modules[name] = importlib.import_module(_FULL_NAMES[name])


def install() -> None:
    """Make moved modules importable by their old names.

    The import hook goes first in `sys.meta_path`. Otherwise Python would load a second copy of a
    moved package's submodule under the old name.
    """
    sys.meta_path.insert(0, _AliasImporter())
