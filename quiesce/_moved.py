"""Keeps the former names of moved modules importable, for released programs and for pickles."""

from __future__ import annotations

import importlib.util
import sys
from functools import reduce
from importlib.machinery import ModuleSpec
from types import ModuleType

_POLICY = "participants.gym.servers.policy"
# Journals name functions by these former modules, as version 0.3.0 did.
_RECORDED = {
    "participants.gym.servers": "_servers",
    "participants.replay": "_replay",
    "participants.rollouts": "storage.journal",
    "participants.sandbox": "_sandbox",
    "participants.terminal": "_servers.terminal",
    "participants.testing": "_testing",
    "jobs.drill": "_testing.drill",
    "jobs.loop_check": "_testing.loop_check.check",
    "jobs.archiving": "jobs.lifecycle.archiving",
    "jobs.capacity": "jobs.checks.capacity",
    "jobs.checkpoints": "jobs.lifecycle.engine",
    "jobs.controllers": "jobs.playing.controllers",
    "jobs.discards": "jobs.reporting.discards",
    "jobs.group_filter": "jobs.playing.group_filter",
    "jobs.growth": "jobs.lifecycle.growth",
    "jobs.interpreter": "jobs.launching.interpreter",
    "jobs.iterable_tasks": "jobs.playing.iterable_tasks",
    "jobs.launcher": "jobs.launching.launcher",
    "jobs.local_launcher": "jobs.launching.local_launcher",
    "jobs.model_check": "jobs.checks.model_check",
    "jobs.pacing": "jobs.playing.pacing",
    "jobs.proxies": "jobs.workers.proxies",
    "jobs.queues": "jobs.checks.queues",
    "jobs.rebuilding": "jobs.launching.rebuilding",
    "jobs.replica_check": "jobs.checks.replica_check",
    "jobs.request_hooks": "jobs.workers.request_hooks",
    "jobs.runtime": "jobs.lifecycle.runtime",
    "jobs.scores": "jobs.reporting.scores",
    "jobs.sent_mark": "jobs.playing.sent_mark",
    "jobs.serializing": "jobs.launching.serializing",
    "jobs.servers": "jobs.launching.servers",
    "jobs.side_rollouts": "jobs.playing.side_rollouts",
    "jobs.step_log": "jobs.reporting.step_log",
    "jobs.step_metrics": "jobs.reporting.step_metrics",
    "jobs.stream": "jobs.playing.stream",
    "jobs.stream_controller": "jobs.playing.stream_tasks",
    "jobs.task_reader": "jobs.playing.task_reader",
    "jobs.variables": "jobs.workers.variables",
    "jobs.watched_tool": "jobs.workers.watched_tool",
    "jobs.websocket_proxy": "jobs.workers.websocket_proxy",
    "jobs.weights": "jobs.lifecycle.weights",
    "jobs.worker_monitor": "jobs.workers.worker_monitor",
}
# Each former name and the present one, both below `quiesce`. A package takes its modules along.
MOVED = {
    **_RECORDED,
    "batch.line_file": "storage.disk.line_file",
    "blocking": "_engine.blocking",
    "estimate": "_engine.estimate",
    "failures": "_engine.failures",
    "finding": "_query",
    "history": "_monitoring.history",
    "inspection": "_query.inspection",
    "page": "_monitoring.page",
    "picture": "_monitoring.page",
    "planning": "_engine.planning",
    "preemption": "_engine.preemption",
    "rehearsal": "_query.inspection",
    "timeline": "_monitoring.timeline",
    "watch": "_monitoring.watch",
    f"{_POLICY}.formats": "storage.journal.model_apis",
    f"{_POLICY}.formats.reply_format": "storage.journal.model_apis.api",
    f"{_POLICY}.freezing": "_servers.policy.model_servers",
    f"{_POLICY}.tokens.progress": "participants.gym.saved.token_progress",
    f"{_POLICY}.tokens.saved": "participants.gym.saved.token_records",
    "participants.gym.servers.hold.chunked_records": "participants.gym.saved.chunked_records",
    "participants.transfer_queue.sink": "participants.transfer_queue.cluster",
}
# The same for the names of version 0.4.0.
_MOVED_SINCE = {
    "_engine": "engine",
    "_harbor": "integrations.harbor",
    "_monitoring": "monitoring",
    "_query": "query",
    "_replay": "replay",
    "_sandbox": "sandboxes.backends",
    "_servers": "servers",
    "_servers.nemo": "integrations.nemo_gym",
    "_servers.program": "sandboxes.program",
    "_servers.terminal": "sandboxes.terminal",
    "_testing": "checks",
    "_verl": "integrations.verl",
    "batch": "run",
    "fsm.ports.daemons": "util.daemons",
    "fsm.ports.importing": "util.importing",
    "fsm.ports.logs": "util.logs",
    "fsm.ports.parsing": "util.parsing",
    "fsm.ports.portable": "util.portable",
    "fsm.ports.secrets": "util.secrets",
    "fsm.ports.shielding": "util.shielding",
    "fsm.ports.strict": "util.strict",
    "fsm.ports.syntax": "util.syntax",
    "jobs.verifiers_agent": "integrations.verifiers",
    "participants.cancellation": "util.cancellation",
    "participants.error_log": "util.error_log",
    "participants.open_files": "util.open_files",
    "storage.format.jsontext": "util.jsontext",
    "storage.journal.images": "models.images",
    "storage.journal.json_values": "util.json_values",
    "storage.journal.model_apis": "models.apis",
    "storage.journal.reply": "util.reply",
    "storage.journal.sampling": "models.sampling",
    "storage.journal.scanning": "util.scanning",
    "storage.journal.trained_models": "models.trained_models",
}
_TO_PRESENT = [
    {f"quiesce.{old}": f"quiesce.{new}" for old, new in moves.items()}
    for moves in (MOVED, _MOVED_SINCE)
]
_TO_RECORDED = [
    {f"quiesce.{new}": f"quiesce.{old}" for old, new in moves.items()}
    for moves in (_MOVED_SINCE, _RECORDED)
]


def present_name(module: str) -> str:
    """Return the name that a module has now, which is the given one unless it was moved."""
    return reduce(_renamed, _TO_PRESENT, module)


def recorded_name(function: object) -> str:
    """Return a function's name in journals. It stays the same if quiesce moves the function."""
    module = reduce(_renamed, _TO_RECORDED, str(getattr(function, "__module__", "")))
    return f"{module}.{getattr(function, '__qualname__', type(function).__name__)}"


def _renamed(module: str, names: dict[str, str]) -> str:
    """Replace the longest part of a dotted name, from its beginning, that `names` has."""
    package = module
    while package and package not in names:
        package = package.rpartition(".")[0]
    return names.get(package, "") + module.removeprefix(package)


class _AliasImporter:
    """Redirects the import of a moved module's old name to the same module at its new name."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Claim the import if `name` is the former name of a module, and otherwise return None."""
        present = present_name(name)
        if present == name or importlib.util.find_spec(present) is None:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]

    def create_module(self, _: ModuleSpec) -> None:
        # None makes Python create a placeholder, which `exec_module` replaces.
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        """Replace the placeholder in `sys.modules` with the module from its new location."""
        name = placeholder.__name__
        sys.modules[name] = importlib.import_module(present_name(name))


def install() -> None:
    """Make moved modules importable by their old names.

    The import hook goes first in `sys.meta_path`. Otherwise Python would load a second copy of a
    moved package's submodule under the old name.
    """
    sys.meta_path.insert(0, _AliasImporter())
