"""The game: a player names six cards, and the table adds one of its own to each."""

import random
from typing import Any

import chz
import tinker
from tinker_cookbook.rl import types
from tinker_cookbook.tokenizer_utils import get_tokenizer

from quiesce.local import checkpointed

TURNS, STOP = 6, ["\n"]


@checkpointed("initial_observation", "step", leave_out=["tokenizer"])
class Table(types.Env):
    def __init__(self, tokenizer: Any, table: int, seat: int) -> None:
        self.tokenizer, self.deck = tokenizer, random.Random(f"{table}.{seat}")
        self.tokens = tokenizer.encode(f"Table {table}, seat {seat}. Name a card from 1 to 9: ")
        self.turn = self.sum = 0

    async def initial_observation(self) -> tuple[tinker.ModelInput, list[str]]:
        return tinker.ModelInput.from_ints(self.tokens), STOP

    async def step(self, action: list[int], *, extra: Any = None) -> types.StepResult:
        card = next((int(c) for c in self.tokenizer.decode(action) if c in "123456789"), 0)
        self.turn, self.sum = self.turn + 1, self.sum + card + self.deck.randint(1, 9)
        answer = self.tokenizer.encode(f"Sum {self.sum}. Next: ", add_special_tokens=False)
        self.tokens = self.tokens + action + answer
        done = self.turn == TURNS
        reward = self.sum / (18 * TURNS) if done else 0.0
        return types.StepResult(reward, done, tinker.ModelInput.from_ints(self.tokens), STOP)


class Seats(types.EnvGroupBuilder):
    def __init__(self, tokenizer: Any, table: int) -> None:
        self.tokenizer, self.table = tokenizer, table

    async def make_envs(self) -> list[Table]:
        return [Table(self.tokenizer, self.table, seat) for seat in range(4)]


class Tables(types.RLDataset):
    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer

    def get_batch(self, index: int) -> list[Seats]:
        return [Seats(self.tokenizer, 2 * index + number) for number in range(2)]

    def __len__(self) -> int:
        return 12


@chz.chz
class Game(types.RLDatasetBuilder):
    model_name: str

    async def __call__(self) -> tuple[Tables, None]:
        return Tables(get_tokenizer(self.model_name)), None
