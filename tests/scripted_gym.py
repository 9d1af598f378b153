"""In-process Gym servers with real gates and control routes, but no loops, models or tools.

Each server's part reports whatever the test configures. `server.faults` injects faults:

    Fault("commit", "refuse", code="busy")   responds with 409 and does nothing
    Fault("resume", "late")                  runs only after `server.go_on.set()`
    Fault("prepare", "lose")                 runs, but the connection breaks before the response
    Fault("drain", "crash")                  the process dies; `server.restart()` restarts it
    Fault("renew", "lapse")                  the lease has just expired
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

import httpx
from attrs import define, evolve
from starlette.requests import Request
from starlette.responses import Response

from quiesce.checks.in_process import InProcess
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import TrackedDict, lists_of
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.hold.part import PartExport
from quiesce.servers.hold.routes import ControlPlane, Route
from quiesce.servers.hold.settings import ServerSettings
from quiesce.servers.http.admission import Admission
from quiesce.servers.http.asgi import (
    call_buffered,
    error_response,
    handle_errors,
    json_response,
    parse_message,
)
from quiesce.util import strict

TOKEN, RUN_TOKEN = "a-token-for-tests", "another-token-for-tests"
MESSAGES: dict[str, type] = {
    **{f"{wire.CHECKPOINT}/{name}": message for name, message in wire.OPERATIONS.items()},
    wire.ACKNOWLEDGE: wire.Acknowledge,
    wire.RETIRE: wire.Retire,
    "/run": wire.RunRequest,
}


@define
class Fault:
    """A fault that is injected the next `times` times that `operation` arrives."""

    operation: str
    what: Literal["refuse", "late", "lose", "crash", "lapse"]
    code: str = wire.BUSY
    times: int = 1


class ScriptedPart:
    """A server part whose behaviour the test configures.

    moving: The blockers that a drain waits for.
    shared: If true, `give_up` cannot drop the blockers.
    records, report: The data that it exports. `stage` also returns `report`.
    did: The calls that it received from the gate.
    """

    def __init__(self, kind: wire.Kind = "agent", name: str = "agent0") -> None:
        self.kind, self.name = kind, name
        self.moving: Iterable[str] = ()
        self.shared = False
        self.live = 0
        self.records: dict[str, Iterable[Any]] = {}
        self.report = wire.Report("")
        self.did: list[Any] = []
        self._books: dict[str, TrackedDict[Any]] = defaultdict(TrackedDict)

    def begin(self) -> None:
        self.did.append("begin")

    def freeze(self) -> None:
        self.did.append("freeze")

    def blockers(self) -> list[str]:
        return list(self.moving)

    def waits_for(self, blocker: str) -> str:
        return blocker

    def give_up(self) -> None:
        self.did.append("give_up")
        self.moving = self.moving if self.shared else ()

    def export(self, commit: wire.Precopy) -> PartExport:
        self.did.append("export")
        for name, entries in lists_of(self.report).items():
            self._books[name].replace_all(entries)
        return PartExport(self.records, self.report, self._books)

    def before_ahead(self, message: wire.Precopy) -> Iterator[None]:
        return iter(())

    def ahead(self, message: wire.Precopy) -> PartExport:
        return evolve(self.export(message), records={})

    def check(self, read: Any) -> Any:
        return [record for name in self.records for record in read(name)], self.report

    def stage(self, checked: Any) -> wire.Report:
        self.did.append(("stage", checked[0]))
        return self.report

    def activate(self, incarnation: int) -> None:
        self.did.append(("activate", incarnation))

    def drop(self) -> None:
        self.did.append("drop")

    def discard(self, rollouts: tuple[str, ...]) -> None:
        self.did.append(("discard", rollouts))

    def live_runs(self) -> int:
        return self.live


class ScriptedServer:
    """A Gym server with a real gate over a `ScriptedPart`.

    capabilities: Overrides for the capabilities that it reports.
    received: Every message, in order.
    over: Whether it reports acknowledged results as finished.
    """

    def __init__(self, kind: wire.Kind, name: str, root: Path, log: list[tuple[str, str]]) -> None:
        self.kind, self.name = kind, name
        self.part = ScriptedPart(kind, name)
        self.capabilities: dict[str, Any] = {}
        self.faults: list[Fault] = []
        self.received: list[Any] = []
        self.over = True
        self.go_on = asyncio.Event()
        self._root, self._log = root, log
        self.restart()

    def restart(self) -> None:
        """Simulate a new process, which is alive and has a fresh, open gate."""
        self.alive = True
        settings = ServerSettings(name=self.part.name, root=self._root, token=TOKEN)
        self.gate = ServerGate(self.part, settings)
        more = (wire.ACKNOWLEDGE, wire.RETIRE) if self.kind == "agent" else (wire.RETIRE,)
        extra = {path: Route(MESSAGES[path], self._accept) for path in more}
        self._plane = ControlPlane(self._run, self.gate, self._describe, TOKEN, extra)

    @property
    def phase(self) -> str:
        return self.gate.phase

    @property
    def activations(self) -> int:
        return len([did for did in self.part.did if did[0] == "activate"])

    def parks(self) -> None:
        """Clear the blockers, so that a waiting drain can finish."""
        self.part.moving = ()
        self.gate.wake_drain()

    def lapse(self) -> None:
        """Make the lease expire now (H3)."""
        self.gate._renew(0.0)

    async def app(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle a request. To send no response, raise httpx.TransportError into the client."""
        request = Request(scope, receive)
        path, body = scope["path"], await request.body()
        operation = path.rsplit("/", 1)[-1]
        fault = self._fault(operation)
        if not self.alive:
            raise httpx.ConnectError(f"{self.name} is down")
        self._log.append((self.name, operation))
        if fault is not None and fault.what == "refuse":
            refusal = error_response(Refused(fault.code, "as the test ordered"))
            await refusal(scope, receive, send)
            return
        if fault is not None and fault.what == "late":
            await self.go_on.wait()
        if path in MESSAGES:
            message = parse_message(MESSAGES[path], body, "the message")
            self.received.append(message)
            for folder in (getattr(message, "folder", ""), getattr(message, "snapshot", "")):
                (self._root / folder).mkdir(exist_ok=True)  # The trainer normally creates it.
        reply, _ = await call_buffered(self._plane, scope, body)
        if fault is not None and fault.what == "lose":
            raise httpx.ReadError(f"{self.name} hung up")
        await Response(reply.body, reply.status, dict(reply.headers))(scope, receive, send)

    def _fault(self, operation: str) -> Fault | None:
        fault = next((fault for fault in self.faults if fault.operation == operation), None)
        if fault is not None:
            fault.times -= 1
            if not fault.times:
                self.faults.remove(fault)
            if fault.what == "crash":
                self.alive = False
            if fault.what == "lapse":
                self.lapse()
        return fault

    def _describe(self) -> wire.Capabilities:
        return evolve(self.gate.capabilities("export", "per_session"), **self.capabilities)

    async def _accept(self, message: Any) -> wire.Report:
        return wire.Report(
            self.phase, finished=getattr(message, "results", ()) if self.over else ()
        )

    async def _run(self, scope: Any, receive: Any, send: Any) -> None:
        """Handle POST /run."""
        request = Request(scope, receive)

        async def answer() -> Response:
            Admission(RUN_TOKEN).check(request, "")
            asked = parse_message(wire.RunRequest, await request.body(), "the message")
            reply = wire.RunReply(
                rollout_id=asked.rollout_id,
                attempt_index=asked.attempt_index,
                result={"reward": 1.0},
                result_digest="digest",
                rows=(),
                turns=1,
                replayed=0,
            )
            return json_response(strict.write(reply))

        await (await handle_errors(answer()))(scope, receive, send)


class ScriptedGym(httpx.AsyncBaseTransport):
    """Servers by name, and an httpx transport to them, at `http://<name>`.

    log: every message that arrived, as (server, operation).
    """

    def __init__(self, *servers: tuple[wire.Kind, str]) -> None:
        root = Path(tempfile.mkdtemp())
        weakref.finalize(self, shutil.rmtree, root)
        self.log: list[tuple[str, str]] = []
        self.by_name = {name: ScriptedServer(kind, name, root, self.log) for kind, name in servers}

    def __getitem__(self, name: str) -> ScriptedServer:
        return self.by_name[name]

    def __iter__(self) -> Iterator[ScriptedServer]:
        return iter(self.by_name.values())

    @property
    def servers(self) -> tuple[GymServer, ...]:
        return tuple(
            GymServer(server.kind, server.name, f"http://{server.name}") for server in self
        )

    def order(self, operations: Iterable[str]) -> list[tuple[str, str]]:
        """Return the log entries of the given operations, in order."""
        wanted = frozenset(operations)
        return [entry for entry in self.log if entry[1] in wanted]

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        server = self.by_name[request.url.host]
        return await InProcess(server.app).handle_async_request(request)
