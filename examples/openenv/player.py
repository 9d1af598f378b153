"""An agent that plays dice.py through OpenEnv's own client.

quiesce run tasks.jsonl --agent player:play --tool dice=dice:app --model URL --out run
"""

import re

from openenv.core import GenericEnvClient


async def play(task, http):
    async with GenericEnvClient(base_url="http://dice") as env:
        result = await env.reset(seed=task["seed"])
        messages = [{"role": "system", "content": f"Game {task['seed']}: reach 30 in four rolls."}]
        while not result.done:
            question = f"You have {result.observation['total']}. How many dice?"
            messages.append({"role": "user", "content": question})
            reply = await http.post(
                "http://policy/v1/chat/completions", json={"messages": messages}
            )
            messages.append(reply.raise_for_status().json()["choices"][0]["message"])
            digit = re.search(r"\d", messages[-1]["content"])
            result = await env.step({"dice": int(digit[0]) if digit else 1})
        return {"reward": result.reward, "total": result.observation["total"]}
