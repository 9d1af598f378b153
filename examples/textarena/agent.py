"""Play TextArena's GuessTheNumber with the openai SDK. Nothing here knows about quiesce."""

import re

import textarena
from openai import OpenAI

SYSTEM = "Reply with one number and nothing else."


def play(task):
    game = textarena.make("GuessTheNumber-v0-raw", max_turns=2)
    game.reset(num_players=1, seed=task["seed"])
    messages = [{"role": "system", "content": SYSTEM}]
    is_over = False
    with OpenAI() as client:  # In a job, a client without a key or a URL calls the job's model.
        while not is_over:
            _, observations = game.get_observation()
            news = [text for sender, text, _ in observations if sender == textarena.GAME_ID]
            messages.append({"role": "user", "content": "\n".join(news)})
            reply = client.chat.completions.create(
                model="policy", messages=messages, max_tokens=8, temperature=1.0
            )
            text = reply.choices[0].message.content or ""
            messages.append({"role": "assistant", "content": text})
            # The game wants brackets around a guess, which a small model rarely writes.
            is_over, _ = game.step(re.sub(r"\d+", r"[\g<0>]", text))
    rewards, _ = game.close()
    return rewards[0]
