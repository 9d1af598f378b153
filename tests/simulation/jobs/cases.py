"""What a seed chooses for a job: its entry point, its agent's habits, its tasks and its faults."""

from __future__ import annotations

import random
from typing import Literal

from msgspec import Struct, structs

from tests.simulation.jobs.user_code import MODEL_LIMIT_S

HABITS = {
    "catches": 0.7,  # It scores a failed model call with 0.
    "streams": 0.25,
    "seeds": 0.3,  # It calls `random.seed` with the task, and then `uuid4`.
    "parallel_tools": 0.15,
    "limits_model": 0.2,  # It has `asyncio.timeout` around each model call.
    "limits_client": 0.1,  # It has the same limit as its HTTP client's timeout.
    "limits_tool": 0.2,  # The slowest commands exceed this limit without quiesce too.
    "shares_slots": 0.1,  # The rollouts of a process share a semaphore.
    "falls_back": 0.3,  # It asks a second judge if the first one fails.
}
FAULTS = {
    "crash": 6,
    "preempt": 3,
    "kill_server": 4,
    "block_server": 1,
    "block_trainer": 1,
    "rate_limit": 1,
    "model_outage": 1,
    "no_credit": 0.5,
    "judge_outage": 0.5,
    "judge_overload": 0.5,
    "model_broken": 0.5,
    "model_unreachable": 0.5,
    "model_restart": 2,
    "judge_broken": 0.5,
    "judge_unreachable": 0.5,
}
# These apply only to a tool that runs outside the job.
TOOL_FAULTS = {"tool_broken": 2, "tool_unreachable": 2, "tool_reports_outage": 2}
# With a service, more faults are kills. After the last two, its sessions expire in the downtime.
SERVICE_FAULTS = {"crash": 12, "kill_server": 8, "crash_and_expire": 5, "preempt_and_expire": 3}
# What a bad sample makes a healthy server do. The agent raises on a "malformed" one.
MODEL_FLAWS = ("model_400", "model_500", "model_timeout")
TOOL_FLAWS = ("tool_500", "tool_502", "tool_504", "tool_timeout")
JUDGE_FLAWS = ("judge_500", "judge_timeout")
FLAWS = ("malformed", *MODEL_FLAWS, *TOOL_FLAWS, *JUDGE_FLAWS)
QUICK_TOOL_S = (0.01, 0.05, 0.1)
SLOW_TOOL_S = (5, 5, 7, 12, 30, 60)
GROUP_SIZE = 2
FORKED_TASK = "task0"
FORKED = f"{FORKED_TASK}.0"
JUDGE_URLS = {
    "none": "",
    "declared": "http://judge/v1",
    "undeclared": "http://judge/v1",
    "on_policy_server": "http://model/v1",
}


class JobSetup(Struct, omit_defaults=True, frozen=True, tag="job"):
    """What the user runs. Any option that it does not name has the product's default.

    Attributes:
        tool: "replay" and "codec" are apps that the job serves. "stateless" and "server" already
            run, and the latter has sessions. "function" and "step" run in the agent's process.
            "attached" and "client" reach a service with `mode="attach"`, as a `Tool` and through a
            `checkpointed` class.
        tool_error: The status with which the tool answers some commands, after their effect.
        bad_task: What the model does with the second task. It rejects an "overflow" with 400 from
            the second turn, and an "oversized" prompt with 429.
        flaw: Which of `FLAWS` the policy's bad samples have, if it draws any.
        starts_weak: Every sample of the first step is malformed.
        returns_errors: A `Job` gets `on_error="return"` even if it could finish without.
        first_judge: The error that it always answers with, so that the agent needs its second one.
        expired_token: The model that answers 401 until the agent renews its token.
        has_timeout: `quiesce run` gets a `--timeout` that no rollout reaches without quiesce.
        saves_often: A `Job` takes a snapshot every second.
        has_keys: The agent sends `call_id()` with each command to a service.
        has_attach: The job has a function that checks a session of the service.
        finds_by_header: The agent sends no id, and so the service reads the rollout header.
        parallel_calls: The option of an attached tool.
    """

    entry: Literal["play", "stream", "run"] = "play"
    tool: Literal[
        "replay", "codec", "stateless", "server", "function", "step", "attached", "client"
    ] = "replay"
    has_slow_tools: bool = False
    tool_error: Literal[422, 500] = 422
    habits: tuple[str, ...] = ()
    judge: Literal["none", "declared", "undeclared", "on_policy_server"] = "none"
    bad_task: Literal["none", "overflow", "oversized"] = "none"
    flaw: str = ""
    starts_weak: bool = False
    returns_errors: bool = False
    first_judge: Literal["works", "retired", "overload", "quota"] = "works"
    expired_token: Literal["none", "policy", "judge"] = "none"
    steps: int = 1
    turns: int = 2
    workers: int = 1
    checkpoint_every: int = 1
    max_staleness: int = 1
    generations: Literal["finish", "abort"] = "finish"
    evaluates: bool = False
    forks: bool = False
    has_timeout: bool = False
    saves_often: bool = False
    has_keys: bool = False
    has_attach: bool = False
    finds_by_header: bool = False
    parallel_calls: bool = False

    @property
    def has_service(self) -> bool:
        return self.tool in ("attached", "client")

    @property
    def proxies_sessions(self) -> bool:
        """Whether the job forwards calls to a running server that has sessions."""
        return self.tool in ("server", "attached")

    @property
    def may_repeat_slow_command(self) -> bool:
        """Whether a command that exceeds its limit may meet it when its key is repeated."""
        is_limited = "limits_tool" in self.habits and self.has_slow_tools
        return self.has_keys and (is_limited or self.flaw == "tool_timeout")

    @property
    def groups_per_step(self) -> int:
        # Eight tasks that fail alike look like a bug in the agent.
        return 8 if self.starts_weak else 2

    @property
    def on_error(self) -> str:
        always_fails = self.starts_weak or self.bad_task != "none"
        return "return" if self.returns_errors or always_fails or self.entry == "run" else "retry"

    @property
    def faults(self) -> dict[str, float]:
        of_tool = TOOL_FAULTS if self.tool == "stateless" or self.proxies_sessions else {}
        return FAULTS | of_tool | (SERVICE_FAULTS if self.has_service else {})

    @property
    def longest_tool_s(self) -> float:
        return max(SLOW_TOOL_S if self.has_slow_tools else QUICK_TOOL_S)

    @property
    def flaw_s(self) -> float:
        """How long the agent's client waits for a call that a bad sample makes too slow."""
        if self.flaw == "tool_timeout":
            return self.longest_tool_s + 2
        return MODEL_LIMIT_S if self.flaw.endswith("timeout") else 0

    @property
    def queued_calls(self) -> int:
        """How many model calls longer a rollout may wait if it gets another place in the queue."""
        rollouts = self.steps * self.groups_per_step * GROUP_SIZE
        return rollouts // 2 if "shares_slots" in self.habits else 0

    @property
    def has_time_limit(self) -> bool:
        has_habit = any(habit.startswith("limits_") for habit in self.habits)
        return self.has_timeout or has_habit or self.flaw_s > 0

    def task(self, name: str, seed: int) -> dict:
        """Return a task. It lists the commands of each turn, for each rollout of its group."""
        dice = random.Random(f"{seed} {name}")

        def commands(turn: int) -> list[dict]:
            return [
                {
                    **({"turn": turn} if self.has_service else {}),
                    "terminal": terminal,
                    "takes_s": dice.choice(SLOW_TOOL_S if self.has_slow_tools else QUICK_TOOL_S),
                    "status": self.tool_error if dice.random() < 0.2 else 200,
                }
                for terminal in range(2 if "parallel_tools" in self.habits else 1)
            ]

        of_service = {"has_keys": self.has_keys, "finds_by_header": self.finds_by_header}
        return {
            **(of_service if self.has_service else {}),
            "name": name,
            "habits": list(self.habits),
            "tool": self.tool,
            "judge_url": JUDGE_URLS[self.judge],
            "backup_url": "http://backup/v1"
            if self.judge == "undeclared"
            else JUDGE_URLS[self.judge],
            "timeouts_s": {self.flaw.removesuffix("_timeout"): self.flaw_s} if self.flaw_s else {},
            "commands": [list(map(commands, range(self.turns + n))) for n in range(GROUP_SIZE)],
        }

    def tasks(self, seed: int) -> list[dict]:
        return [self.task(f"task{n}", seed) for n in range(self.steps * self.groups_per_step)]


def job_setup(dice: random.Random) -> JobSetup:
    def one_of(**weights: float) -> str:
        return dice.choices(list(weights), list(weights.values()))[0]

    entry = one_of(play=1, stream=1, run=1)
    is_job = entry != "run"
    tool = one_of(replay=5, codec=3 * is_job, stateless=2, server=0.5, function=1, step=1)
    bad_task = one_of(none=30, overflow=4, oversized=0.5)
    # An agent that scored a 429 would be no reference, because quiesce rightly keeps that from it.
    shares = HABITS | ({"catches": 0} if bad_task == "oversized" else {})
    setup = JobSetup(
        entry=entry,
        tool=tool,
        has_slow_tools=dice.random() < 0.4,
        tool_error=500 if dice.random() < 0.15 else 422,
        habits=tuple(habit for habit, share in shares.items() if dice.random() < share),
        judge=one_of(none=8, declared=4, undeclared=3, on_policy_server=2),
        bad_task=bad_task,
        steps=dice.choice([1, 2] if entry == "play" else [2, 3]),
        turns=dice.choice([2, 2, 3]),
        workers=dice.choice([1, 1, 2]),
        checkpoint_every=dice.choice([1, 2]),
        max_staleness=dice.choice([0, 1, 1, 2]),
        generations=one_of(finish=4, abort=1),
        evaluates=is_job and dice.random() < 0.3,
        forks=is_job and tool != "server" and dice.random() < 0.3,
        has_timeout=not is_job and dice.random() < 0.3,
        returns_errors=dice.random() < 0.5,
    )
    has_judge = setup.judge != "none"
    flaws = ["malformed", *MODEL_FLAWS, *JUDGE_FLAWS * 2 * has_judge]
    flaws += TOOL_FLAWS * (tool not in ("function", "step"))
    first_judge = one_of(works=3, retired=1, overload=1, quota=1)
    if dice.random() < 0.04:
        setup = structs.replace(setup, starts_weak=True, steps=2, forks=False, has_slow_tools=False)
    return structs.replace(
        setup,
        flaw=dice.choice(flaws) if dice.random() < 0.6 else "",
        first_judge=first_judge if has_judge and "falls_back" in setup.habits else "works",
        expired_token=one_of(none=10, policy=1, judge=3 * has_judge),
    )


def with_service(setup: JobSetup, dice: random.Random) -> JobSetup:
    """Replace the tool with a service that survives the job. Its sessions cannot be forked."""
    setup = structs.replace(setup, forks=False, has_keys=dice.random() < 0.6)
    if dice.random() < 0.3:  # The job does not see the statuses that a client class gets.
        flaw = "" if setup.flaw in TOOL_FLAWS else setup.flaw
        return structs.replace(setup, tool="client", has_attach=True, tool_error=422, flaw=flaw)
    return structs.replace(
        setup,
        tool="attached",
        has_attach=setup.entry != "run" and dice.random() < 0.6,
        finds_by_header=dice.random() < 0.5,
        parallel_calls="parallel_tools" in setup.habits and dice.random() < 0.5,
    )
