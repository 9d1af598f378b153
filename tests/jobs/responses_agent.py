"""An agent that leaves its conversation to the model server."""

import json

from tests.jobs.agents import client


async def chain(_task, *, url, fields):
    previous = {}
    for turn in range(4):
        body = {"model": "policy", "input": f"ask {turn}", **previous, **dict(fields)}
        text = (await client.post(url, json=body)).raise_for_status().text
        reply = json.loads(text.rpartition("data:")[2])
        reply = reply.get("response", reply)
        previous = {"previous_response_id": reply["id"]}
    return int(reply["output"][0]["content"][0]["text"])
