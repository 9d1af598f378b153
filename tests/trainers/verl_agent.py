"""The agent of examples/verl, which here waits for the stand-in's schedule before each turn.

It waits in a tool and not in the model, because a weight update lets model calls finish.
"""

import agent


class Scheduled:
    """An HTTP client that tells the stand-in whose turn each model call is."""

    def __init__(self, http, task):
        self.http = http
        self.player = [task["index"], task["generation"]]
        self.turn = 0

    async def post(self, url, json):
        if url.startswith(agent.MODEL_URL):
            # The job must replace this temperature with verl's.
            json = {**json, "temperature": 2, "player": [*self.player, self.turn]}
            return await self.http.post(url, json=json)
        reply = await self.http.post(url, json=json)
        self.turn += 1
        await self.http.post("http://schedule/wait", json=[*self.player, self.turn])
        return reply


async def play(task, http):
    return await agent.play(task, Scheduled(http, task))


async def play_unscored(task, http):
    return {"sum": (await play(task, http))["sum"]}


async def leave_out_first_game(task, http):
    result = await play(task, http)
    return {"left_out": "it has no answer key"} if task["index"] == 0 else result


def compute_score(ground_truth, extra_info, **_):
    return -abs(extra_info["result"]["sum"] - ground_truth) / ground_truth


async def call_another_model(task, http):
    request = {"model": "another", "messages": task["raw_prompt"]}
    (await http.post(f"{agent.MODEL_URL}/chat/completions", json=request)).raise_for_status()
