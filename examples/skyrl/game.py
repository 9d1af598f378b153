"""A card game of six turns, as a SkyRL-Gym environment.

    python game.py games.jsonl

writes a data set of such games.
"""

import json
import random
import re
import sys
from pathlib import Path
from typing import Any

from skyrl_gym.envs.base_text_env import BaseTextEnv, BaseTextEnvStepOutput

from quiesce.local import checkpointed

TARGET = 60
RULES = f"We take turns to play a card from 1 to 9. After six each, the sum should be {TARGET}."


@checkpointed("init", "step")
class Game(BaseTextEnv):
    def __init__(self, env_config: Any, extras: dict[str, Any]) -> None:
        super().__init__()
        self.max_turns, self.total = extras["max_turns"], 0
        self.deck = random.Random(extras["seed"])

    def draw(self) -> int:
        return self.deck.randint(1, 9)

    def step(self, action: str) -> BaseTextEnvStepOutput:
        named, drawn = re.search("[1-9]", action), self.draw()
        self.total += (int(named[0]) if named else 0) + drawn
        self.turns += 1
        done = self.turns == self.max_turns
        answer = {"role": "user", "content": f"I play {drawn}. The sum is {self.total}."}
        return BaseTextEnvStepOutput(
            observations=[] if done else [answer],
            reward=1 - abs(self.total - TARGET) / TARGET if done else 0.0,
            done=done,
            metadata={},
        )


def write_games(path: Path, count: int = 1024) -> None:
    prompt = [{"role": "user", "content": RULES}]
    rows = ({"prompt": prompt, "env_class": "game", "seed": seed} for seed in range(count))
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    write_games(Path(sys.argv[1]))
