"""The scripted policy of the coding agents: `python -m quiesce.demo.programs.model SPEC`.

It survives the kills, so its log shows which calls were repeated. Like a chat template, it derives
the prompt's token ids from the messages that it actually receives.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

from starlette.requests import Request
from starlette.responses import JSONResponse

from quiesce.demo.events import EventLog
from quiesce.demo.programs.repositories import REPOSITORIES
from quiesce.demo.scripted import Body, Scripted, completion, generation_after
from quiesce.demo.spec import Spec
from quiesce.models.apis.api import Generation, ToolCall
from quiesce.servers.serve import serve

DONE = "All tests pass now."


class Coder(Scripted):
    """A scripted model that repairs the repositories.

    A request's `user` field is `<rollout id>@<number of restarts of the job>`.
    """

    def __init__(self, log: EventLog, seed: int = 0, *, delay_s: float = 0.0) -> None:
        super().__init__(seed, delay_s=delay_s)
        self._log = log

    async def _complete(self, request: Request) -> JSONResponse:
        """Log a chat request, and reply with the next repair command or a final message."""
        body = await request.json()
        messages, (rollout, _, life) = body["messages"], body["user"].partition("@")
        [repository] = [one for one in REPOSITORIES.values() if one.task == messages[1]["content"]]
        done = sum(message["role"] == "assistant" for message in messages)
        left = repository.repair(f"{self.seed} {rollout}")[done:]
        self._log.append({"rollout": rollout, "life": int(life), "turn": done + 1})
        self.calls += 1
        await asyncio.sleep(self.delay_s)
        reply = generation_after(messages, ToolCall("shell", command=left[0]) if left else DONE)
        prompt = [number for message in messages for number in _ids(message)]
        return JSONResponse(completion(reply) | {"prompt_token_ids": prompt})


def _ids(message: Body) -> list[int]:
    """Return the scripted token ids of a chat message, including its tool calls."""
    functions = [call["function"] for call in message.get("tool_calls", ())]
    calls = [ToolCall(one["name"], **json.loads(one["arguments"])) for one in functions]
    return Generation(0, "", message["content"] or "", calls).ids


def main(path: str) -> None:
    """Serve the scripted coding model, configured by the spec file at `path`."""
    spec = Spec.load(Path(path))
    coder = Coder(EventLog(spec.places.calls), spec.options.seed, delay_s=spec.options.delay_s)
    serve(coder.app, "127.0.0.1", spec.ports["upstream"])


if __name__ == "__main__":
    main(*sys.argv[1:])
