"""The baselines, which save nothing. In the variant "http", the tool is behind HTTP."""

from __future__ import annotations

import asyncio

from benchmarks.peers.loop import checksum_of_history, client, contend, generate, script_of, setup
from benchmarks.workload import SHELLS, Shell
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.listening import serving


async def rollout(number: int, tool_url: str | None) -> str:
    script = script_of(number)
    shell, history = Shell(script.shape.observed_tokens), [script.prompt()]
    for _ in range(script.turns):
        reply = await generate(number, history)
        if tool_url is None:
            output = shell.run(reply["content"])
        else:
            command = {"command": reply["content"], "tokens": shell.output_tokens}
            headers = {wire.ROLLOUT: str(number)}
            output = (await client().post(tool_url, json=command, headers=headers)).json()
        history += [reply, output]
    return checksum_of_history(history)


async def play_all() -> list[str]:
    numbers = range(setup().shape.rollouts)
    if setup().variant != "http":
        return await asyncio.gather(*(rollout(number, None) for number in numbers))
    async with serving(SHELLS, 0) as url:
        return await asyncio.gather(*(rollout(number, url) for number in numbers))


if __name__ == "__main__":
    contend(play_all)
