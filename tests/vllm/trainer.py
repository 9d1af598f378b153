"""A job whose rollouts make one model call: `python -m tests.vllm.trainer URL BODY OPTIONS`.

It saves to the current folder, and prints the tokens and the counters of token mode as JSON.
"""

import asyncio
import json
import sys

import httpx

from quiesce import Job


async def one_reply(task):
    async with httpx.AsyncClient(timeout=None) as http:
        reply = await http.post(f"{task['url']}/v1/chat/completions", json=task["body"])
    return {"reward": 1.0, "reply": reply.raise_for_status().text}


async def main(url, body, options):
    async with Job("run", agent=one_reply, model=url, **options) as job:
        [group] = await job.play(1, [{"url": url, "body": body}])
        counts = (await job.checkpoint()).facts["gym"].get("token_mode")
    rows = [{name: item.row[name] for name in ("token_ids", "logprobs")} for item in group]
    print(json.dumps({"rows": rows, "counts": counts}))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], *map(json.loads, sys.argv[2:])))
