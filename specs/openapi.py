"""The routes of a Gym server as an OpenAPI document, from the servers' own tables.

`specs/generate.py` writes it to `specs/openapi.json`.
"""

from __future__ import annotations

import inspect
import json
from pathlib import Path
from typing import Any

import msgspec
from attrs import frozen

from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.hold.routes import Route
from quiesce.servers.http.asgi import STATUS
from quiesce.servers.http.limits import STATE_BYTES
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer

REF = "#/components/schemas/{name}"
KINDS = "x-servers"  # which kinds of server have the route


@frozen
class Explained:
    """code: what went wrong, for programs. detail: for people. cause: what needs a repair."""

    code: str
    detail: str
    cause: str = ""


@frozen
class Error:
    """The body of every answer but 200."""

    error: Explained


def text() -> str:
    # The published name of the schema is Report.
    return json.dumps(document(), indent=1).replace("WireReport", "Report") + "\n"


def document() -> dict[str, Any]:
    routes = [route for server in _servers() for route in server.app.routes.values()]
    messages = {message for route in routes for message in (route.message, route.response_type)}
    types = [*messages, wire.Capabilities, wire.RunRequest, wire.RunReply, Error]
    types.sort(key=lambda message: message.__name__.removeprefix("Wire"))
    _, schemas = msgspec.json.schema_components(types, ref_template=REF)
    for schema in schemas.values():
        schema["additionalProperties"] = False  # an unknown key is refused by name
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Control routes of a Gym server",
            "version": str(wire.SCHEMA_VERSION),
            "description": "What each route does, and when: wire.md, hold.md.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": dict(sorted(_paths().items())),
        "components": {
            "schemas": schemas,
            "responses": _refusals(),
            "securitySchemes": _tokens(),
        },
    }


def _servers() -> list[Any]:
    """One of each kind; nothing happens in them."""
    root = Path("root")
    return [
        PolicyServer("policy", "http://model", MemoryDataPlane(), root, "token"),
        AgentServer("agent", None, {"policy": "http://policy"}, root, "token"),  # type: ignore[arg-type]
        ResourceServer("tools", None, mode="stateless", root=root, token="token"),  # type: ignore[arg-type]
    ]


def _paths() -> dict[str, Any]:
    found: dict[str, Any] = {
        wire.CAPABILITIES: {"get": _operation("control", None, wire.Capabilities)},
        "/run": {"post": _operation("run", wire.RunRequest, wire.RunReply)},
    }
    found[wire.CAPABILITIES]["get"][KINDS] = list(wire.KINDS)
    found["/run"]["post"][KINDS] = ["agent"]
    for server in _servers():
        for path, route in server.app.routes.items():
            made = {"post": _operation("control", route.message, route.response_type, route)}
            found.setdefault(path, made)["post"].setdefault(KINDS, []).append(server.kind)
    return found


def _operation(
    token: str, message: type | None, answer: type, route: Route | None = None
) -> dict[str, Any]:
    about = inspect.getdoc(message or answer) or ""
    made: dict[str, Any] = {
        "description": about,
        "security": [{token: []}],
        "responses": {
            "200": {"description": inspect.getdoc(answer) or "", "content": _json(answer)},
            **{status: {"$ref": f"#/components/responses/{status}"} for status in _refusals()},
        },
    }
    if message is not None:
        made["requestBody"] = {"required": True, "content": _json(message)}
    if route is not None and route.limit_bytes != STATE_BYTES:
        made["x-body-limit-bytes"] = route.limit_bytes
    return made


def _refusals() -> dict[str, Any]:
    """Each status that is no answer, and its codes."""
    codes: dict[int, list[str]] = {409: ["any other code, see wire.md: nothing changed"]}
    for code, status in STATUS.items():
        codes.setdefault(status, []).append(code)
    return {
        str(status): {"description": ", ".join(its), "content": _json(Error)}
        for status, its in sorted(codes.items())
    }


def _json(kind: type) -> dict[str, Any]:
    return {"application/json": {"schema": {"$ref": REF.format(name=kind.__name__)}}}


def _tokens() -> dict[str, Any]:
    return {
        "control": {"type": "http", "scheme": "bearer", "description": "of the control routes"},
        "run": {"type": "http", "scheme": "bearer", "description": "run_token, of POST /run (W13)"},
    }
