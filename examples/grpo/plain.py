"""The same training without quiesce, as the reference for `look.py`. A kill loses its rollouts."""

import asyncio

import numpy as np
from game import agent, http, tasks
from policy import grpo_update, initial_weights
from train import GROUP_SIZE, STEPS, push

replies = []


async def note_reply(response):
    if response.url.path.endswith("/completions"):
        await response.aread()
        replies.append(response.json())


async def play(task):
    replies.clear()
    return await agent(task), list(replies)


def batch_of(conversations):
    shape = (len(conversations), 6)
    batch = {
        "input_ids": np.zeros(shape, int),
        "loss_mask": np.zeros(shape, int),
        "logprobs": np.zeros(shape, np.float32),
        "row_indices": np.arange(len(conversations)),
    }
    for row, conversation in enumerate(conversations):
        for reply in conversation:
            prompt = reply["prompt_token_ids"]
            [choice] = reply["choices"]
            batch["input_ids"][row, : len(prompt) + 1] = prompt + choice["token_ids"]
            batch["loss_mask"][row, len(prompt)] = 1
            batch["logprobs"][row, len(prompt)] = choice["logprobs"]["content"][0]["logprob"]
    return batch


async def main():
    http.event_hooks["response"].append(note_reply)
    weights = initial_weights()
    for step in range(1, STEPS + 1):
        push(weights)
        rollouts = [task | {"generation": n} for task in tasks(step) for n in range(GROUP_SIZE)]
        rewards, conversations = zip(*[await play(task) for task in rollouts], strict=True)
        weights = grpo_update(
            weights, batch_of(conversations), np.reshape(rewards, (-1, GROUP_SIZE))
        )
    np.savez(f"step_{STEPS}.npz", **weights)


if __name__ == "__main__":
    asyncio.run(main())
