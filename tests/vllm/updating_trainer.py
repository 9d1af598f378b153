"""A job of two steps: `python -m tests.vllm.updating_trainer URL FOLDER_OF_VERSION_0 ...`.

Its first process updates the weights while step 2 plays, saves, and waits to be killed. The next
one finishes step 2. Each prints one line with its rollouts, as JSON.
"""

import asyncio
import json
import sys

import httpx

from quiesce import Job
from tests.model_servers.servers import MODEL
from tests.vllm.support import generated_tokens, load, post, until_generated

SAMPLING = {"temperature": 0.7, "top_p": 0.9}  # top_k is left to the model's default.
TURNS = 4
GROUP_SIZE = 4
REPLY_TOKENS = 100
PATHS = ("/v1/chat/completions", "/v1/messages")


async def chat(task, http):
    messages = []
    for turn in range(TURNS):
        messages.append({"role": "user", "content": f"Tell me part {turn} of a story."})
        body = {"model": MODEL, "messages": messages, "max_tokens": task["max_tokens"]}
        path = PATHS[task["generation"] % len(PATHS)]
        reply = (await post(http, f"http://policy{path}", **body, temperature=0.1)).json()
        if "choices" in reply:
            messages.append({"role": "assistant", **reply["choices"][0]["message"]})
        else:
            messages.append({"role": "assistant", "content": reply["content"]})
    return 0.0


def sequences_of(rollout):
    for one in rollout.trajectories:
        trained = [index for index, is_trained in enumerate(one.mask) if is_trained]
        yield {
            "ids": [*one.prompt_ids, *one.completion_ids],
            "trained": [
                (len(one.prompt_ids) + at, one.logprobs[at], rollout.sampling[one.calls[at]])
                for at in trained
            ],
            "versions": [one.policy_versions[at] for at in trained],
        }


def report(group):
    columns = ("restored_at", "policy_version", "logprobs_mode", "choice_lengths")
    rollouts = [
        {"sequences": list(sequences_of(rollout))} | {name: rollout.row[name] for name in columns}
        for rollout in group
    ]
    print(json.dumps(rollouts), flush=True)


async def main(url, checkpoints):
    long_tasks = [{"max_tokens": REPLY_TOKENS}]
    round_of_replies = GROUP_SIZE * REPLY_TOKENS
    job = Job("run", agent=chat, model=url, group_size=GROUP_SIZE, sampling=SAMPLING)
    limits = httpx.Limits(max_keepalive_connections=0)
    async with job, httpx.AsyncClient(base_url=url, timeout=None, limits=limits) as vllm:
        async with job.new_weights():
            await load(vllm, checkpoints[job.step])
        if job.step == 1:
            report(*await job.play(2, long_tasks))
            return
        [group] = await job.play(1, [{"max_tokens": 10}])
        before = await generated_tokens(vllm)
        playing = asyncio.create_task(job.play(2, long_tasks))
        await until_generated(vllm, before + 1.3 * round_of_replies)
        async with job.new_weights(step=1, generations="abort"):
            await load(vllm, checkpoints[1])
        await until_generated(vllm, before + 2.6 * round_of_replies)
        await post(vllm, "/pause?mode=keep")
        await job.checkpoint(step=1)
        report(group)
        await playing


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2:]))
