"""An OpenEnv environment: roll dice four times, and get close to 30."""

import random
import uuid

from openenv.core.env_server import Action, Environment, Observation, State, create_app


class Roll(Action):
    dice: int


class Table(Observation):
    total: int


class Dice(Environment):
    SUPPORTS_CONCURRENT_SESSIONS = True

    def reset(self, seed=None, **options):
        self._random, self._total = random.Random(seed), 0
        self._state = State(episode_id=str(uuid.uuid4()))
        return Table(total=0)

    def step(self, action, **options):
        self._state.step_count += 1
        self._total += sum(self._random.randint(1, 6) for _ in range(action.dice))
        done = self._state.step_count == 4
        return Table(total=self._total, done=done, reward=done / (1 + abs(30 - self._total)))

    @property
    def state(self):
        return self._state


app = create_app(Dice, Roll, Table, max_concurrent_envs=256)
