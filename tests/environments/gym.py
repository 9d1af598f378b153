"""A process with an agent server, a policy server and a scripted model, but no environment.

    python -m tests.environments.gym ROOT LOOP ANSWERS HOLD_FROM ENVIRONMENT=URL PORT

LOOP names a loop in examples/environments/loops.py. ANSWERS is a JSON list of the model's replies.
The model withholds its replies from the rollout's call number HOLD_FROM on, and GET /reached
returns once that call has arrived. The servers are mounted at /agent and /policy.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path
from typing import Any

from starlette.responses import JSONResponse

from quiesce.checks.in_process import InProcess
from quiesce.checks.loop_check.model import ScriptedModel, numbered
from quiesce.checks.one_rollout import TOKEN
from quiesce.gym import AgentServer, PolicyServer, serve
from quiesce.participants.data_plane.memory import MemoryDataPlane


def main() -> None:
    root, loop, written, hold_from, environment, port = sys.argv[1:]
    answers, (name, url) = json.loads(written), environment.split("=")
    model = ScriptedModel(answers, hold_from=int(hold_from))
    inner = InProcess(model)
    policy = PolicyServer("policy0", "http://model", MemoryDataPlane(), root, TOKEN, inner=inner)
    play = getattr(importlib.import_module("loops"), loop)
    servers = {"policy": f"http://127.0.0.1:{port}/policy", name: url}
    agent = AgentServer("agent0", play, servers, root, TOKEN)

    async def reached(scope: Any, receive: Any, send: Any) -> None:
        await model.reached.wait()
        await JSONResponse(model.asked)(scope, receive, send)

    apps = {"agent": agent.app, "policy": numbered(policy.app), "reached": reached}

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await agent.app(scope, receive, send)
            return
        _, first, *rest = scope["path"].split("/")
        await apps[first](scope | {"path": "/" + "/".join(rest)}, receive, send)

    serve(app, "127.0.0.1", int(port))


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[2] / "examples" / "environments"))
    main()
