"""An episode that works outside its run, as one of verifiers does, is not taken to be stuck."""

import asyncio
import json

from quiesce.servers.agent import memory_waits
from quiesce.servers.agent.external import EpisodeRequest, ExternalEpisode
from tests.environments.drill import drill


async def _play(episode):
    await asyncio.sleep(3)  # Its sandbox boots.
    messages = [{"role": "user", "content": "Count."}]
    for _ in range(2):
        body = json.dumps({"messages": messages}).encode()
        headers = {"content-type": "application/json"}
        request = EpisodeRequest("POST", "/v1/chat/completions", headers, body, is_turn=True)
        reply = await episode.call_model(request)
        messages.append(json.loads(reply.body)["choices"][0]["message"])
    return len(messages)


async def agent(task):
    memory_waits.DEADLOCK_S = 0.5
    return await ExternalEpisode(_play).result()


def test_an_episode_with_a_slow_setup_keeps_its_turns_after_a_kill(tmp_path):
    job = {"agent": f"{__name__}:agent", "tasks": [{"n": 1}], "path": tmp_path}
    assert drill(tmp_path, ["One.", "Two."], kills=[1], **job) == [{"reward": 3}]
