"""Times `job.fork` on an overlay, until every fork runs in its sandbox and waits for the model.

With `--copy`, each sandbox copies the image instead, as it does by default.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks import terminal
from benchmarks.programs import make_image, show
from benchmarks.report import machine
from quiesce import CommandAgent, Job, TerminalAgent
from quiesce.checks.loop_check.model import ScriptedModel
from quiesce.sandbox import OverlaySandbox
from quiesce.servers.http.listening import serving

FORKS, FILES, TURN, ROUNDS = 8, 5000, 5, 5
PROGRAM = f"""
import json, os, socket

_, _, address, path = os.environ["OPENAI_BASE_URL"].split("/", 3)
head = "POST /%s/chat/completions HTTP/1.0\\r\\nhost: %s\\r\\ncontent-length: %d\\r\\n\\r\\n"
messages = [dict(role="user", content="Edit the files.")]
for turn in range({TURN + 1}):
    body = json.dumps(dict(messages=messages))
    with socket.create_connection(address.split(":")) as gateway:
        gateway.sendall((head % (path, address, len(body)) + body).encode())
        reply = json.loads(gateway.makefile().read().partition("\\n\\n")[2])
    code = os.system("head -c 100000 /dev/urandom > edit%d" % turn)
    messages += [reply["choices"][0]["message"], dict(role="user", content=str(code))]
"""


def agent_of(kind: str, sandbox: OverlaySandbox, url: str) -> CommandAgent | TerminalAgent:
    if kind == "terminal":  # its sandbox starts with the command after the fork's first reply
        function = partial(terminal.agent, url=url, turns=TURN + 1)
        return TerminalAgent(function, sandbox=sandbox, forkable=True)
    command = [sys.executable, "-S", "-c", PROGRAM]
    return CommandAgent(command, forkable=True, options={"sandbox": sandbox, "resume": kind})


async def measure(folder: Path, image: Path, kind: str) -> list[float]:
    arrivals_s, times_s, barrier = list[float](), list[float](), asyncio.Barrier(1)

    async def answer(request: dict[str, object], _: int) -> str:
        if "messages" in request:  # the policy server also asks what the model server supports
            await barrier.wait()
            arrivals_s.append(time.monotonic())
        return "Go on."

    sandbox = OverlaySandbox(image, read_only=[sys.prefix], copy_image="--copy" in sys.argv)
    async with (
        serving(ScriptedModel(answer), 0) as url,
        Job(folder, agent=agent_of(kind, sandbox, url), model=url) as job,
    ):
        [[parent]] = await job.play(1, [{}])
        barrier = asyncio.Barrier(FORKS)
        for _ in range(ROUNDS):
            began_s = time.monotonic()
            await job.fork(parent, TURN, n=FORKS)
            times_s.append(arrivals_s[-1] - began_s)
    return times_s


async def main(folder: Path) -> None:
    image, rows = make_image(folder / "image", FILES, holes=True), []
    for kind in ("terminal", "handoff", "replay"):
        times_s = await measure(folder / kind, image, kind)
        rows.append((kind, median(times_s) * 1000, min(times_s) * 1000))
    show((f"{FORKS} forks at turn {TURN}", "Median ms", "Best ms"), rows)
    print(f"Machine: {machine()}.")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        asyncio.run(main(Path(name)))
