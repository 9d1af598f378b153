"""The options of `quiesce demo`, and the tasks that follow from them."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Any, Literal

from attrs import Attribute, Factory, field, frozen

GROUP_SIZE = 4
DEFAULT_LLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
MIN_TURNS = 4  # A shorter rollout has no middle in which to kill it.
MAX_TURNS = 20


def _flag(attribute: Attribute[Any]) -> str:
    return f"--{attribute.name.replace('_', '-')}"


def _complete_groups(_: object, attribute: Attribute[int], value: int) -> None:
    if value < GROUP_SIZE or value % GROUP_SIZE:
        raise ValueError(
            f"{_flag(attribute)} must be a multiple of {GROUP_SIZE}, which is the size of a group, "
            f"not {value}"
        )


def _server_counts(_: object, attribute: Attribute[Any], value: str | None) -> None:
    if value is not None and not re.fullmatch("[1-9][0-9]?x[1-9][0-9]?", value):
        raise ValueError(
            f"{_flag(attribute)} must be like 2x3 (agent servers x tool servers), not {value}"
        )


def _at_least(least: float) -> Callable[[object, Attribute[Any], float | None], None]:
    def check(_: object, attribute: Attribute[Any], value: float | None) -> None:
        if value is not None and not (math.isfinite(value) and value >= least):
            raise ValueError(f"{_flag(attribute)} must be at least {least}, not {value}")

    return check


def _default(scripted: int, llm: int) -> Any:
    """Return a default that is smaller for the LLM, whose turns take over half a second of CPU."""
    return Factory(lambda options: llm if options.policy == "llm" else scripted, takes_self=True)


@frozen(kw_only=True)
class Options:
    """One field per flag; `quiesce demo --help` describes them."""

    policy: Literal["llm", "scripted"] = "llm"
    llm: str = DEFAULT_LLM
    data_plane: Literal["transfer_queue", "memory"] = "transfer_queue"
    rollouts: int = field(default=_default(16, llm=12), validator=_complete_groups)
    turns: int = field(default=_default(16, llm=7))
    crashes: int = field(default=2, validator=_at_least(0))
    seed: int = field(default=0, validator=_at_least(0))
    concurrency: int = field(default=8, validator=_at_least(1))
    interval_s: float | None = field(default=None, validator=_at_least(0.1))
    delay_s: float = field(default=0.3, validator=_at_least(0))
    deadline_s: float = field(default=900.0, validator=_at_least(1))
    plain: bool = False
    verbose: bool = False
    servers: str = field(default="1x1", validator=_server_counts)
    restore_onto: str | None = field(default=None, validator=_server_counts)

    def __attrs_post_init__(self) -> None:
        if self.llm != DEFAULT_LLM and self.policy != "llm":
            raise ValueError("--llm works only with --policy llm")
        if not MIN_TURNS <= self.turns <= MAX_TURNS:
            raise ValueError(f"--turns must be from {MIN_TURNS} to {MAX_TURNS}, not {self.turns}")

    @property
    def tasks(self) -> list[dict[str, int]]:
        """The task of each group. `first_sample` numbers the rollouts across all groups."""
        return [
            {"seed": 1000 * self.seed + first, "turns": self.turns, "first_sample": first}
            for first in range(0, self.rollouts, GROUP_SIZE)
        ]

    @property
    def steps(self) -> list[list[dict[str, int]]]:
        """The tasks of each training step, which has as many groups as can play at once."""
        size = max(1, self.concurrency // GROUP_SIZE)
        return [self.tasks[first : first + size] for first in range(0, len(self.tasks), size)]

    def servers_after(self, kills: int) -> tuple[int, int]:
        """Return the numbers of agent and tool servers of the start that follows so many kills."""
        counts = self.restore_onto if self.restore_onto and kills % 2 else self.servers
        agents, tools = counts.split("x")
        return int(agents), int(tools)
