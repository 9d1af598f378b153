"""The servers of a drill, which can be killed, and which stop a rollout at a chosen model call.

They run in other processes, so the drill talks to them through files.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import signal
from collections import Counter
from pathlib import Path
from typing import Any

from attrs import evolve, field, frozen

from quiesce._servers.hold.routes import ControlPlane
from quiesce._servers.http.asgi import App
from quiesce.jobs.launching.serializing import loads
from quiesce.jobs.launching.servers import ServerContext, ServerSpec, placeholder_url
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol import work as work_reports
from quiesce.storage.journal.reply import call_number

CALL_HEADER = "x-quiesce-drill-call"  # tells a scripted model which of its replies is due
POLL_S = 0.02


@frozen
class DrillServers:
    """Controls one start of a drill's servers, through the files in `folder`."""

    folder: Path

    def wrap(self, spec: ServerSpec) -> ServerSpec:
        """Return the spec of the same server, under the control of this object."""
        return evolve(spec, builder=pickle.dumps(_Builder(spec.builder, spec.kind, self.folder)))

    def stop_at(self, rollout_id: str, call: int) -> None:
        """Leave the rollout's model calls unanswered, from the one with this number on."""
        (self.folder / f"{rollout_id}.stop").write_text(str(call))

    def has_stopped(self, rollout_id: str) -> bool:
        return (self.folder / f"{rollout_id}.stopped").exists()

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to each server's process group."""
        for path in sorted(self.folder.glob("*.pid")):
            with contextlib.suppress(ProcessLookupError, ValueError):
                os.killpg(int(path.read_text()), number)


@frozen
class _Builder:
    inner: bytes = field(repr=False)
    kind: wire.Kind
    folder: Path

    def __call__(self, name: str, context: ServerContext) -> App:
        host = placeholder_url(name).removeprefix("http://")
        (self.folder / f"{host}.pid").write_text(str(os.getpid()))
        app: ControlPlane = loads(self.inner)(name, context)
        return _StoppingPolicy(app, self.folder) if self.kind == "policy" else app


class _StoppingPolicy:
    """A policy server that the chosen calls never reach, so that they cost nothing."""

    def __init__(self, app: ControlPlane, folder: Path) -> None:
        self._app = app
        self._folder = folder
        self._in_flight = Counter[str]()

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        headers = dict(scope.get("headers", ()))
        call = headers.get(wire.CALL.encode())
        rollout_id = headers.get(wire.ROLLOUT.encode(), b"").decode()
        if not (call and rollout_id) or scope["path"] in (wire.ABANDON, work_reports.ROUTE):
            await self._app(scope, receive, send)
            return
        stop = self._folder / f"{rollout_id}.stop"
        if stop.exists() and call_number(call.decode()) >= int(stop.read_text()):
            while self._in_flight[rollout_id]:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            stop.with_suffix(".stopped").touch()
            while (await receive())["type"] != "http.disconnect":
                pass
            return
        scope["headers"] = [*scope["headers"], (CALL_HEADER.encode(), call)]
        self._in_flight[rollout_id] += 1
        try:
            await self._app(scope, receive, send)
        finally:
            self._in_flight[rollout_id] -= 1
