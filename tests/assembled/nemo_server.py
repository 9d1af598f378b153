"""Runs one stock NeMo Gym server with checkpointing, as a process of the job.

    python -m tests.assembled.nemo_server module:Class [--sink SINK] [--effects FILE]

It reads its own name and the other servers' addresses from the environment, as under `gym env
start`. Ray is not started, because none of these servers uses it.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any

from nemo_gym import server_utils
from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from quiesce.integrations.nemo_gym import checkpointed_nemo_server, sessions_of
from quiesce.integrations.nemo_gym.inventory import RESTART_ONLY
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import limits
from quiesce.servers.http.asgi import App, call_buffered, read_body
from tests.assembled.events import EffectLog
from tests.assembled.servers import TOKEN, sink_at

SEEDS = ("/seed_session", "/reset")
VERDICTS = ("/verify", "/step")
Mark = tuple[int, str]  # (steps so far, token of the last effect)


# -- logging the effects of tool calls -------------------------------------------------------------
# The effect log is outside every snapshot. Each session stores the token of
# its last effect, and returns it in the `info` of the environment's result. The audit can thus walk
# back from each result through every effect that led to it.


class EffectMiddleware:
    """ASGI middleware that logs a NeMo Gym server's tool calls for the job's audit.

    `marks` maps each session's id to its turn count and the id of its last log entry.
    """

    def __init__(self, app: App, log: EffectLog, marks: MutableMapping[str, Mark]) -> None:
        self._app, self._log, self._marks = app, log, marks

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Pass a request to the app, and log its effect if it is a rollout's successful POST."""
        if scope["type"] != "http" or scope["method"] != "POST":
            await self._app(scope, receive, send)
            return
        request = Request(scope, receive)
        reply, _ = await call_buffered(
            self._app, scope, await read_body(request, limits.CALL_BYTES)
        )
        content = reply.body
        if wire.ROLLOUT in request.headers and reply.good:
            content = self._log_effect(request, content)
        response = Response(content, reply.status)
        others = [(k, v) for k, v in reply.headers if k != "content-length"]
        response.raw_headers += [(k.encode(), v.encode("latin-1")) for k, v in others]
        await response(scope, receive, send)

    def _log_effect(self, request: Request, content: bytes) -> bytes:
        """Log a tool call for the audit, and return its response body `content`.

        Responses of /step and /verify also get the session's turn count and last log entry's id.
        """
        path, session = request.scope["path"], request.scope["session"]["session_id"]
        mark = self._marks.get(session, (0, ""))
        if path != "/verify":
            kind, turn, parent = (
                ("seed", 0, "") if path in SEEDS else ("step", mark[0] + 1, mark[1])
            )
            mark = turn, self._log.record(kind, request.headers, turn, parent)
            self._marks[session] = mark
        if path not in VERDICTS:
            return content
        verdict = json.loads(content)
        info = {**verdict.get("info", {}), "turns": mark[0], "token": mark[1]}
        return json.dumps({**verdict, "info": info}).encode()


# -- the process -----------------------------------------------------------------------------------


def main(arguments: list[str] | None = None) -> None:
    """Serve the stock NeMo Gym server that the arguments name, with checkpointing added."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.assembled.nemo_server",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("stock", help="module:Class")
    parser.add_argument("--sink", help="of a model server: where capture rows go")
    parser.add_argument("--effects", type=Path, help="of a resources server: the log of effects")
    parser.add_argument("--restart-only", action="store_true", help="its sessions are not saved")
    args = parser.parse_args(arguments)
    module, _, name = args.stock.partition(":")
    stock = getattr(importlib.import_module(module), name)
    server_utils.initialize_ray = lambda: None
    if args.sink:
        server = checkpointed_nemo_server(stock, sink=sink_at(args.sink, os.environ[TOKEN]))
    elif args.effects:
        sessions = RESTART_ONLY if args.restart_only else sessions_of(stock)
        server = checkpointed_nemo_server(with_effect_log(stock, args.effects), sessions=sessions)
    else:
        server = checkpointed_nemo_server(stock)
    server.run_webserver()


def with_effect_log(stock: type[Any], effects: Path) -> type[Any]:
    """Subclass a NeMo Gym server so that it logs each tool call to the file `effects`.

    The subclass keeps each session's turn number and last log entry's id in `marks`.
    """

    class Witnessed(stock):  # type: ignore[misc]
        marks: dict[str, Mark] = Field(default_factory=dict)

        def setup_webserver(self) -> Any:
            """Build the stock app, and add the middleware that logs its tool effects."""
            app = super().setup_webserver()
            app.add_middleware(EffectMiddleware, log=EffectLog(effects), marks=self.marks)
            return app

    return Witnessed


if __name__ == "__main__":
    main()
