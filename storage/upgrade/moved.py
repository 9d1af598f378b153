"""Finds quiesce's classes and functions by the names that stored pickles and journals give them."""

from __future__ import annotations

import contextlib
import io
import pickle
from functools import reduce
from typing import Any

_ACTOR = "participants.gym.client.actor"
_NEMO = "integrations.nemo_gym.wrapping"
_PLANE = "participants.data_plane"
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
_MOVED = {
    **_RECORDED,
    "blocking": "_engine.blocking",
    "estimate": "_engine.estimate",
    "failures": "_engine.failures",
    "preemption": "_engine.preemption",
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
# What has left its module or was renamed, under the name that this module has now.
_MOVED_NAMES = {
    f"quiesce.{old}": f"quiesce.{new}"
    for old, new in {
        "fsm.ports.outcome.BadValue": "util.errors.BadValue",
        "fsm.ports.outcome.QuiesceError": "util.errors.QuiesceError",
        "fsm.ports.outcome._rebuilt": "util.errors._rebuilt",
        f"{_NEMO}.checkpointed": f"{_NEMO}.checkpointed_nemo_server",
        f"{_PLANE}.participant.Barrier": f"{_PLANE}.plane.Barrier",
        f"{_PLANE}.participant.CaptureSink": f"{_PLANE}.plane.CaptureSink",
        f"{_PLANE}.participant.check_row": f"{_PLANE}.plane.check_row",
        f"{_ACTOR}.NemoGymActor": f"{_ACTOR}.GymCoordinator",
        "replay.step_values._new_exception": "storage.journal.pickling.new_exception",
    }.items()
}
# The first build had these at the top level. Their modules kept their names, except those below.
_FIRST_PACKAGES = ("fsm", "participants", "storage")
_FIRST_MODULES = {
    "fsm.declared.config": "fsm.ports.config",
    "fsm.declared.outcome": "fsm.ports.outcome",
    "fsm.declared.participant": "fsm.ports.participant",
    "fsm.declared.storing": "fsm.ports.store",
    "fsm.declared.token": "fsm.ports.token",
    "participants.barrier": "participants.data_plane.barrier",
    "participants.conformance": "_testing.conformance",
    "participants.conformance.barrier": "_testing.conformance.barrier",
    "participants.conformance.data_plane": "_testing.conformance.data_plane",
    "participants.conformance.rl_state": "_testing.conformance.rl_state",
    "participants.conformance.servers": "_testing.conformance.servers",
    "participants.data_plane": "participants.data_plane.participant",
    "participants.gym.actor": "participants.gym.client.actor",
    "participants.gym.client": "participants.gym.client.client",
    "participants.gym.servers.agent": "_servers.agent.server",
    "participants.gym.servers.policy": "_servers.policy.server",
    "participants.gym.servers.resource": "_servers.resource.server",
    "participants.gym.servers.sessions": "_servers.resource.sessions",
    "participants.gym.servers.sink": "_servers.policy.sink",
    "participants.gym.servers.steps": "_replay.steps",
    "participants.gym.wire": "participants.gym.protocol.wire",
    "participants.loop_check.check": "_testing.loop_check.check",
    "participants.loop_check.replies": "storage.journal.model_apis.api",
    "participants.loop_check.report": "_testing.loop_check.report",
    "participants.memory": "_testing.memory",
    "participants.memory_data_plane": "participants.data_plane.memory",
    "participants.session_check": "_testing.session_check",
    "participants.transfer_queue.rows": "participants.transfer_queue.participant",
    "storage.bucket_store": "storage.bucket.store",
    "storage.memory": "storage.memory.store",
    "storage.store": "storage.folder.store",
}
_TO_PRESENT = [
    {f"quiesce.{old}": f"quiesce.{new}" for old, new in moves.items()}
    for moves in (_MOVED, _MOVED_SINCE)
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


class Unpickler(pickle.Unpickler):
    """An unpickler that finds what has moved. Every stored pickle has to be loaded with it."""

    def find_class(self, module: str, name: str) -> Any:
        module = present_name(module)
        if present := _MOVED_NAMES.get(f"{module}.{name}"):
            module, _, name = present.rpartition(".")
        return super().find_class(module, name)


class SessionUnpickler(Unpickler):
    """The unpickler of NeMo Gym's sessions, which may also name the first build's packages."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] in _FIRST_PACKAGES:
            with contextlib.suppress(ImportError, AttributeError):  # or it is the user's own module
                return super().find_class(f"quiesce.{_FIRST_MODULES.get(module, module)}", name)
        return super().find_class(module, name)


def loads(data: bytes) -> Any:
    """Load a pickle that any release may have stored."""
    return Unpickler(io.BytesIO(data)).load()
