"""The training job that every contender runs: its tasks, its durations and its kills.

All of them follow from the sizes and a seed, so contenders differ only in what they do.
"""

from __future__ import annotations

import itertools
import math
import random
from statistics import NormalDist
from typing import Any, NamedTuple

import httpx
from attrs import Attribute, asdict, field, frozen

from benchmarks import workload
from benchmarks.workload import Script, Shape

Task = dict[str, Any]
Z_90 = NormalDist().inv_cdf(0.9)

# What one run has measured.
Row = dict[str, Any]


def flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def _size(default: float, least: float, meaning: str) -> Any:
    def check(_: object, size: Attribute[float], value: float) -> None:
        if not least <= value < math.inf:
            raise ValueError(
                f"{flag(size.name)} must be a finite number of at least {least:g}, not {value:g}."
            )

    return field(default=default, validator=check, metadata={"help": meaning})


@frozen
class Scenario:
    """The sizes of a real job. Each is a flag, and a run divides all seconds by `speedup`."""

    steps: int = _size(20, 1, "training steps")
    groups_per_step: int = _size(2, 1, "tasks in a step")
    group_size: int = _size(4, 1, "rollouts of a task")
    max_staleness: int = _size(2, 0, "steps by which a rollout's weights may lag")
    turns: int = _size(6, 1, "median turns of a rollout")
    max_turns: int = _size(40, 1, "most turns of a rollout")
    tail: float = _size(3.0, 1, "90th percentile over median, of tasks' turns and of tool calls")
    model_s: float = _size(5.0, 0, "mean seconds of a model call")
    tool_s: float = _size(8.0, 0, "median seconds of a tool call")
    max_tool_s: float = _size(60.0, 0, "most seconds of a tool call")
    train_s: float = _size(30.0, 0, "seconds of an optimizer step")
    update_s: float = _size(3.0, 0, "seconds to load weights into the model server")
    checkpoint_s: float = _size(5.0, 0, "seconds to write a checkpoint")
    checkpoint_every: int = _size(2, 1, "steps between two checkpoints")
    kills: int = _size(4, 1, "kills of a run")
    kill_every_s: float = _size(600.0, 1, "mean seconds between two kills")
    speedup: float = _size(10.0, 0.01, "how many times faster than these seconds the run goes")
    seed: int = _size(1, 0, "the first seed of tasks, durations and kill times")
    seeds: int = _size(1, 1, "how many seeds play side by side, each on a core or so")

    def __attrs_post_init__(self) -> None:
        for median, most in (("turns", "max_turns"), ("tool_s", "max_tool_s")):
            if getattr(self, median) > getattr(self, most):
                raise ValueError(
                    f"{flag(median)} is {getattr(self, median):g}, which is above {flag(most)} of "
                    f"{getattr(self, most):g}. Raise {flag(most)} too."
                )

    @property
    def groups(self) -> int:
        return self.steps * self.groups_per_step

    @property
    def long_turns(self) -> int:
        """A rollout of at least this many turns counts as long."""
        return 2 * self.turns

    def task(self, group: int, *, asks_for_ids: bool = False) -> Task:
        """Return a task whose rollouts have between half and 1.5 times its own length."""
        draw = self._draw("task", group)
        turns = self.turns * self._long_tailed(draw)
        lengths = [round(turns * draw.uniform(0.5, 1.5)) for _ in range(self.group_size)]
        return {
            "shape": asdict(Shape(group_size=self.group_size, asks_for_ids=asks_for_ids)),
            "first": group * self.group_size,
            "lengths": [min(max(1, length), self.max_turns) for length in lengths],
        }

    def script(self, rollout: int) -> Script:
        group, generation = divmod(rollout, self.group_size)
        return Script.of(_with_turns(self.task(group) | {"generation": generation}))

    def model_call_s(self, rollout: int, turn: int) -> float:
        return self.model_s * self._draw("model", rollout, turn).uniform(0.5, 1.5) / self.speedup

    def tool_call_s(self, command: str) -> float:
        seconds = self.tool_s * self._long_tailed(self._draw("tool", command))
        return min(seconds, self.max_tool_s) / self.speedup

    def kill_times_s(self) -> list[float]:
        """Return when a run is killed, counted from its first start."""
        draw = self._draw("kills")
        gaps = [self.kill_every_s * draw.uniform(0.5, 1.5) for _ in range(self.kills)]
        return [at_s / self.speedup for at_s in itertools.accumulate(gaps)]

    def _long_tailed(self, draw: random.Random) -> float:
        """Return a log-normal factor, whose median is 1 and whose 90th percentile is `tail`."""
        return draw.lognormvariate(0, math.log(self.tail) / Z_90)

    def _draw(self, *key: object) -> random.Random:
        return random.Random(f"{self.seed} {key}")


class Sample(NamedTuple):
    """A rollout that a step has trained on. `version` is that of its oldest token."""

    step: int
    rollout: int
    version: int
    checksum: str


def _with_turns(task: Task) -> Task:
    return task | {"turns": task["lengths"][task["generation"]]}


async def agent(task: Task, http: httpx.AsyncClient) -> float:
    return await workload.agent(_with_turns(task), http)
