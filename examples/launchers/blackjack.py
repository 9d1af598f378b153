"""The agent and the tasks that the trainers in this folder share."""

import random

import httpx

client = httpx.AsyncClient(timeout=600)


def tasks_of(step):
    return [{"seed": 10 * step + number} for number in range(2)]


async def play(task, *, model):
    """Play three hands in one conversation, and return the mean score."""
    name = f"{task['seed']}/{task['generation']}"
    deck, messages, score = random.Random(name), [], 0.0
    for _ in range(3):
        total = deck.randint(1, 10)
        while total <= 21:
            messages.append({"role": "user", "content": f"Game {name}. You have {total}. Hit?"})
            reply = await client.post(f"{model}/chat/completions", json={"messages": messages})
            messages.append(reply.raise_for_status().json()["choices"][0]["message"])
            if "hit" not in messages[-1]["content"]:
                score += total / 21
                break
            total += deck.randint(1, 10)
    return score / 3
