"""Adds the control routes of a Gym server to any ASGI app (specs/wire.md).

Every request below the prefix is handled here and needs the bearer token, whatever its method and
path. All other requests go to the app.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

from attrs import frozen
from starlette.requests import Request
from starlette.responses import Response

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import recovery, shutdown, wire
from quiesce.participants.gym.protocol.offload import offload_if_long
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.hold.part import trusted_json_line
from quiesce.servers.hold.shutdown import delay_shutdown, with_shutdown_support
from quiesce.servers.http import limits
from quiesce.servers.http.admission import Admission, SameOrigin
from quiesce.servers.http.asgi import (
    App,
    check_rollout_id,
    handle_errors,
    json_response,
    not_found,
    read_message,
)
from quiesce.util import strict

# These messages list rollouts, so they get a higher size limit.
_NAME_ROLLOUTS = frozenset({"precopy", "commit", "restore", "discard"})
MAX_SECONDS = 86_400.0
NO_TOKEN = (
    "there are no control routes here: give the server a token, or serve it with quiesce.gym.serve "
    "on a loopback address or a Unix socket"
)


@frozen
class Route:
    """A POST route: its request type, its handler, its body size limit and its response type."""

    message: type
    work: Callable[..., Awaitable[Any]]
    limit_bytes: int = limits.MESSAGE_BYTES
    response_type: type = wire.WireReport
    takes_request: bool = False  # whether `work` gets the HTTP request after the message


def inventory_route(rollouts_up_to: Callable[[int], Awaitable[Iterable[str]]]) -> Route:
    """Build the HTTP route that lists the rollouts for which a server has state.

    `rollouts_up_to(n)` returns the ids of the rollouts from the trainer's nth start or earlier.
    """

    async def work(message: recovery.TakeInventory) -> recovery.Inventory:
        return recovery.Inventory(tuple(sorted(set(await rollouts_up_to(message.incarnation)))))

    return Route(recovery.TakeInventory, work, response_type=recovery.Inventory)


class ControlPlane:
    """An ASGI app that serves the control routes of `gate`, and passes other requests to `app`.

    Args:
        describe: Returns the response to GET capabilities.
        token: The bearer token of the control routes. Without one they exist only if `serve` has
            found that no other host can reach them, and has set `private`.
        extra: More POST routes, by path.
        loopback_only: The reason why `serve` must not expose the server to other hosts, or "".

    Raises:
        ValueError: The token is empty, or cannot be sent in a header.
    """

    def __init__(
        self,
        app: App,
        gate: ServerGate,
        describe: Callable[[], wire.Capabilities],
        token: str | None,
        extra: Mapping[str, Route],
        *,
        loopback_only: str = "",
    ) -> None:
        self._app, self._describe, self.loopback_only = app, describe, loopback_only
        self._admission, self.has_token, self.private = Admission(token), token is not None, False
        self.gate = gate
        self._guarded = SameOrigin(self._serve)
        self.routes = {
            **_checkpoint_routes(gate),
            f"{wire.CHECKPOINT}/capture": Route(wire.Commit, gate.capture, limits.LISTS_BYTES),
            f"{wire.CHECKPOINT}/sync": Route(wire.Control, gate.sync),
            recovery.SYNC_LOG: Route(recovery.SyncLog, gate.sync_log, limits.LISTS_BYTES),
            wire.CHECK_ROOT: Route(wire.Control, gate.check_root),
            shutdown.ROUTE: Route(
                shutdown.DelayShutdown,
                delay_shutdown,
                response_type=shutdown.GraceLeft,
                takes_request=True,
            ),
            **extra,
        }

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self._guarded(scope, receive, send)

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Answer a request to a control route, and pass any other to the wrapped app."""
        if scope["type"] != "http" or not _is_control(scope["path"]):
            await self._app(scope, receive, send)
            return
        response = await handle_errors(self._respond(Request(scope, receive)))
        await response(scope, receive, send)

    async def _respond(self, request: Request) -> Response:
        """Authenticate and parse a control request, and return its handler's response."""
        if not (self.has_token or self.private):
            raise Refused(wire.NO_ROUTE, NO_TOKEN)
        self._admission.check(request, NO_TOKEN)
        self.gate.receive_context(request.headers)
        path, method = request.scope["path"], request.method
        if (method, path) == ("GET", wire.CAPABILITIES):
            return json_response(strict.write(self._describe()))
        route = self.routes.get(path)
        if route is None or method != "POST":
            return await not_found(request)
        what = f"the body of {path}"
        message = await read_message(request, route.message, what, route.limit_bytes, _check)
        report = await (
            route.work(message, request) if route.takes_request else route.work(message)
        )
        if path == f"{wire.CHECKPOINT}/resume":
            report = with_shutdown_support(report, request)
        return await offload_if_long(report, lambda: _json_response(report))


def _json_response(report: Any) -> Response:
    """Return the report as a JSON response."""
    sent = report.to_wire() if isinstance(report, wire.Report) else report
    return Response(trusted_json_line(strict.write(sent)), media_type="application/json")


def _is_control(path: str) -> bool:
    return path == wire.PREFIX or path.startswith(f"{wire.PREFIX}/")


def _checkpoint_routes(gate: ServerGate) -> dict[str, Route]:
    """Return the routes of the save and restore operations, by path."""
    works: dict[str, Callable[[Any], Awaitable[wire.Report]]] = {
        "status": gate.report_status,
        "precopy": gate.precopy,
        "prepare": gate.prepare,
        "drain": gate.drain,
        "renew": gate.renew,
        "commit": gate.commit,
        "fence": gate.fence_off,
        "restore": gate.stage,
        "discard": gate.discard,
        "resume": gate.resume,
        "rollback": gate.rollback,
    }
    return {
        f"{wire.CHECKPOINT}/{name}": Route(
            message,
            works[name],
            limits.LISTS_BYTES if name in _NAME_ROLLOUTS else limits.MESSAGE_BYTES,
        )
        for name, message in wire.OPERATIONS.items()
    }


def _check(message: Any) -> None:
    """Validate what the message's types cannot express. Raises Refused(bad_request)."""
    if isinstance(message, wire.Control):
        _check_control(message)
    if hasattr(message, "rollout_id"):
        check_rollout_id(message.rollout_id)
    for rollout_id in getattr(message, "rollouts", ()):
        check_rollout_id(rollout_id)


def _check_control(message: wire.Control) -> None:
    """Raise Refused if the message's protocol version, id (`fence`) or time limits are invalid."""
    if message.schema_version != wire.SCHEMA_VERSION:
        raise Refused(
            wire.BAD_REQUEST,
            f"this server speaks version {wire.SCHEMA_VERSION} of the protocol, not "
            f"{message.schema_version}: install the same version of quiesce on both sides",
        )
    fence = message.fence
    if not 0 < len(fence.root) <= 128 or fence.incarnation < 0 or fence.sequence < 0:
        raise Refused(
            wire.BAD_REQUEST,
            "fence.root must have 1 to 128 characters, and fence.incarnation and fence.sequence "
            "must be >= 0",
        )
    for name in ("timeout_s", "lease_s"):
        seconds = getattr(message, name, 1.0)
        if not (math.isfinite(seconds) and 0.0 <= seconds <= MAX_SECONDS):
            raise Refused(
                wire.BAD_REQUEST, f"{name} must be between 0 and {MAX_SECONDS:g}, not {seconds}"
            )
