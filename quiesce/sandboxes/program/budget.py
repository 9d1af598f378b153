"""Limits on a rollout's turns, tokens and active time, which count across restores."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable, Mapping
from pathlib import PurePosixPath
from typing import Any, Literal

from attrs import Attribute, evolve, field, frozen

from quiesce.models.apis import replies
from quiesce.sandboxes.program.command_line import CommandLine
from quiesce.sandboxes.program.runs import (
    ProgramRun,
)
from quiesce.util.reply import Reply

Limit = Literal["max_turns", "max_tokens", "max_active_s"]
GRACE_S = 30.0  # time that a program gets to exit after it has reached a limit
CHARS_PER_TOKEN = 4
# How harnesses spell a turn limit in their flags and settings. The value may be a task's field.
_OWN_TURNS = re.compile(
    r"""(max[-_]?(?:turns|steps|iterations?)|step[-_]limit|"steps)["' =:]{1,4}(\d+|\{\w+\})""",
    re.IGNORECASE,
)
_DURATION = re.compile(r"(\d+(?:\.\d+)?)([smhd]?)")
_UNIT_S = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}


def _positive(_: object, key: Attribute[Any], value: Any) -> None:
    """Raise ValueError unless a limit is None or a positive number of the right type."""
    kinds = (int, float) if key.name == "max_active_s" else (int,)
    if callable(value) and key.name == "max_active_s":
        return
    if value is not None and not (type(value) in kinds and value > 0):
        expected = "number of seconds" if float in kinds else "whole number"
        raise ValueError(f"{key.name} must be a positive {expected} or None, not {value!r:.80}")


@frozen
class Limits:
    """A rollout's limits on turns, generated tokens and active time. None means no limit."""

    max_turns: int | None = field(default=None, validator=_positive)
    max_tokens: int | None = field(default=None, validator=_positive)
    max_active_s: float | Callable[[Mapping[str, Any]], float | None] | None = field(
        default=None, validator=_positive
    )

    def active_s(self, task: Mapping[str, Any]) -> float:
        """Return this task's time limit, which may be infinite. Raises ValueError."""
        if callable(self.max_active_s):
            return evolve(self, max_active_s=self.max_active_s(task)).active_s(task)
        return self.max_active_s or math.inf


@frozen
class OwnLimits:
    """The limits that a program enforces itself, as far as its command line shows them.

    A handoff resets the program's turn count, and any restore resets its timeout.
    """

    turns: float
    timeout_s: float

    @classmethod
    def of(cls, line: CommandLine, task: Mapping[str, Any]) -> OwnLimits:
        """Find a turn limit and a timeout in the command line. Absent ones are infinite."""
        variables = (f"{name}={value}" for name, value in line.env.items())
        text = " ".join([*line.command, *variables, *line.files.values()])
        turns = math.inf
        for name, written in _OWN_TURNS.findall(text):
            value = str(task.get(written.strip("{}"), written))
            if value.isdecimal() and int(value):  # 0 means no limit
                # OpenCode changes its request in the last of its steps.
                turns = min(turns, int(value) - (name.lower() in ('"steps', "maxsteps")))
        return cls(turns, _timeout_s(line))


def _timeout_s(line: CommandLine) -> float:
    """Return the duration of a leading `timeout` command, or infinity if there is none."""
    if PurePosixPath(line.command[0]).name == "timeout":
        for before, word in zip(line.command, line.command[1:], strict=False):
            if before not in ("-k", "-s", "--kill-after", "--signal") and word[:1].isdigit():
                found = _DURATION.fullmatch(word)
                return (found and float(found[1]) * _UNIT_S[found[2]]) or math.inf
    return math.inf


class LimitReached(Exception):
    """The rollout may make no more model calls."""


class Budget:
    """Enforces a rollout's limits during one start of its program.

    Attributes:
        reached: The limit that ends the rollout, or None while none is reached.
    """

    def __init__(self, run: ProgramRun, limits: Limits) -> None:
        self._run, self._limits, self._max_active_s = run, limits, limits.active_s(run.task)
        self.reached: Limit | None = None
        self.is_limited = limits != Limits()
        self._open_calls, self._call_ended = 0, asyncio.Event()
        self._busy_at_s = 0.0
        self._tokens = 0
        self._supplied = sum(entry.supplied for entry in run.journal.record().entries)
        for entry in run.journal.committed():
            self._count(entry.outcome)

    @property
    def turns(self) -> int:
        """The number of generated and supplied replies, plus the admitted calls that await one."""
        return len(self._run.journal.committed()) + self._supplied + self._open_calls

    @property
    def has_turns_left(self) -> bool:
        return self.turns < (self._limits.max_turns or math.inf)

    async def admit(self) -> None:
        """Admit one model call, or raise LimitReached. Call `release` when the call ends."""
        while self._open_calls and not self.has_turns_left:  # a failed call frees its turn
            self._call_ended.clear()
            await self._call_ended.wait()
        if not self.has_turns_left:
            self._reach("max_turns")
        elif self._tokens >= (self._limits.max_tokens or math.inf):
            self._reach("max_tokens")
        elif self._is_time_up():
            self._reach("max_active_s")
        if self.reached is not None:
            raise LimitReached(f"the rollout has reached its {self.reached}")
        self._open_calls += 1

    def release(self, outcome: object) -> None:
        """End a call that `admit` let through, and count the tokens in its outcome."""
        self._count(outcome)
        self._open_calls -= 1
        self._call_ended.set()

    def _count(self, outcome: object) -> None:
        """Add a good reply's generated tokens to the total, estimating them if unreported."""
        if self._limits.max_tokens is not None and isinstance(outcome, Reply) and outcome.good:
            tokens = replies.tokens_in(outcome.body)["generated"]
            if tokens is None:
                tokens = math.ceil(len(replies.text_in(outcome)) / CHARS_PER_TOKEN)
                self._run.warn(
                    "usage",
                    "the model's replies report no usage, so the tokens that count toward "
                    "max_tokens are estimated. Have the program set stream_options.include_usage",
                )
            self._tokens += tokens

    def _reach(self, limit: Limit) -> None:
        """Record that this limit ends the rollout, unless another already has."""
        if self.reached is None:
            self.reached, self._busy_at_s = limit, self._run.clock.peek_s()

    @property
    def time_left_s(self) -> float:
        return self._max_active_s - self._run.clock.peek_s()

    def _is_time_up(self) -> bool:
        return self.time_left_s <= 0 and self._run.clock.is_confirmed(self._max_active_s)

    def is_overdue(self, *, runs_commands: bool) -> bool:
        """Return whether the program has used up its grace period after reaching a limit.

        The period begins once no model call or shell command (`runs_commands`) is running. For the
        time limit `max_active_s`, the period runs even while the program is busy.
        """
        active_s = self._run.clock.peek_s()
        if self._is_time_up():
            self._reach("max_active_s")
        elif runs_commands or self._open_calls:
            self._busy_at_s = active_s
        return self.reached is not None and active_s - self._busy_at_s >= GRACE_S
