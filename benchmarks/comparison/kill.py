"""Measures what one SIGKILL costs each contender, with real processes and at real speed."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from statistics import median

from attrs import asdict, evolve, frozen
from starlette.types import Receive

from benchmarks.child import Child, child, first_of
from benchmarks.comparison.scenario import Keeps, Row, Sample, Scenario, longest_quarter
from benchmarks.comparison.tools import TOOL_LOG, Sandbox, finished_calls
from benchmarks.measure import file_sizes, temporary_folder
from benchmarks.model import Model
from benchmarks.workload import GENERATED_TOKENS, Shape
from quiesce.servers.http.listening import serving

RUNS_AT_ONCE = 14  # They mostly sleep.


@frozen
class Contender:
    """A `Job` with one of the tools of `with_job`, or else a plain loop."""

    name: str
    tool: str | None = None
    keeps: Keeps = "rollouts"


CODEC = Contender("`Job`, tool with a codec", "codec")
ATTACHED = Contender("`Job`, surviving sandbox", "attached")
UNDECLARED_APP = Contender("`Job`, undeclared app", "app")
UNDECLARED_URL = Contender("`Job`, undeclared server", "url")
RESTARTS = Contender("Plain loop, keeps only its checkpoint", keeps="nothing")
KEEPS = Contender("Plain loop, keeps finished rollouts", keeps="rollouts")
KEEPS_GROUPS = Contender("Plain loop, keeps finished groups", keeps="groups")
JOBS = (CODEC, ATTACHED, UNDECLARED_APP, UNDECLARED_URL)
PLAIN_LOOPS = (RESTARTS, KEEPS, KEEPS_GROUPS)
CONTENDERS = (*JOBS, *PLAIN_LOOPS)


async def share_generated(duration_s: float, receive: Receive) -> float:
    """Wait for a reply to be generated, and return how much of it was before the caller left."""
    begun_s = time.monotonic()
    with suppress(TimeoutError):
        await asyncio.wait_for(receive(), duration_s)
        return min(1.0, (time.monotonic() - begun_s) / duration_s)
    return 1.0


class LimitedModel(Model):
    """Queues the calls beyond its slots. Like vLLM, it ends a reply whose caller has left."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(Shape(group_size=scenario.group_size))
        self.tokens = 0
        self._scenario = scenario
        self._slots = asyncio.Semaphore(scenario.slots)
        self._replied_s: dict[tuple[int, int], float] = {}

    async def until_answered(self, rollout: int, turn: int, receive: Receive, /) -> None:
        async with self._slots:
            share = await share_generated(self._scenario.model_call_s(rollout, turn), receive)
        self.tokens += round(share * GENERATED_TOKENS)
        self._replied_s[rollout, turn] = time.monotonic()

    def started_over(self) -> set[int]:
        """Return the rollouts that made their first call again after they had made a later one."""
        advanced = set[int]()
        found = set[int]()
        for call in self.calls:
            if call.turn:
                advanced.add(call.rollout)
            elif call.rollout in advanced:
                found.add(call.rollout)
        return found

    def turn_overhead_s(self) -> float:
        """Return the median time from a reply to the next call, without the tool's own time."""
        previous = {(call.rollout, call.turn - 1): call.at_s for call in self.calls if call.turn}
        return median(
            next_s - self._replied_s[turn] - self._scenario.tool_call_s(*turn)
            for turn, next_s in previous.items()
        )


async def kills(
    scenario: Scenario, seeds: int, contenders: Sequence[Contender] = CONTENDERS
) -> list[Row]:
    """Return a row for each seed and contender with a kill, and one without."""
    room = asyncio.Semaphore(RUNS_AT_ONCE)
    starting = asyncio.Lock()

    async def measured(contender: Contender, seed: int, *, is_killed: bool) -> Row:
        async with room:
            with temporary_folder() as folder:
                run = _Run(contender, evolve(scenario, seed=seed), folder, starting)
                row = await run.measure(is_killed=is_killed)
        kind = "killed" if is_killed else "undisturbed"
        print(f"{contender.name}, seed {seed}, {kind}: {row['time_s']:.0f} s", file=sys.stderr)
        return {"contender": contender.name, "seed": seed, "killed": is_killed} | row

    async with asyncio.TaskGroup() as group:
        runs = [
            group.create_task(measured(contender, seed, is_killed=is_killed))
            for seed in range(scenario.seed, scenario.seed + seeds)
            for is_killed in (True, False)
            for contender in contenders
        ]
    return [run.result() for run in runs]


class _Run:
    """One contender's job, with a model server and a sandbox that survive its processes."""

    def __init__(
        self, contender: Contender, scenario: Scenario, folder: Path, starting: asyncio.Lock
    ) -> None:
        self._contender = contender
        self._scenario = scenario
        self._folder = folder
        self._starting = starting
        self._model = LimitedModel(scenario)
        self._sandbox = Sandbox(folder, scenario)

    async def measure(self, *, is_killed: bool) -> Row:
        """Return the run's figures. `time_s` includes a restart, but not the first start."""
        async with self._model.served(), serving(self._sandbox, 0) as sandbox_url:
            row = await (self._killed if is_killed else self._undisturbed)(sandbox_url)
            started_over = self._model.started_over()
        lengths = self._scenario.all_lengths()
        needed = [(number, turn) for number, turns in enumerate(lengths) for turn in range(turns)]
        repeated = Counter(finished_calls(self._folder)) - Counter(needed)
        long = longest_quarter(lengths)
        return row | {
            "tokens": self._model.tokens,
            "needed_tokens": len(needed) * GENERATED_TOKENS,
            "repeated_tool_calls": repeated.total(),
            "long": len(long),
            "long_started_over": len(long & started_over),
        }

    async def _undisturbed(self, sandbox_url: str) -> Row:
        async with self._started(sandbox_url) as (process, start_s):
            row = {
                "start_s": start_s,
                "time_s": await self._finish(process),
                "cpu_s": process.total_cpu_s(),
                "memory_mb": process.memory_mb()[1],
                "turn_overhead_s": self._model.turn_overhead_s(),
            }
        stored = sum(file_sizes(self._folder).values()) - (self._folder / TOOL_LOG).stat().st_size
        return row | {"disk_mb": stored / 1e6}

    async def _killed(self, sandbox_url: str) -> Row:
        async with self._started(sandbox_url) as (process, _):
            begun_s = time.monotonic()
            running = asyncio.create_task(process.call("run"))
            await first_of(running, self._model.until_called(self._scenario.calls_before_kill()))
            running.cancel()
            killed_at_s = time.monotonic() - begun_s
        interrupted = self._interrupted()
        # A real restart takes minutes, in which a sandbox ends its commands. This is not timed.
        await self._sandbox.until_idle()
        async with self._started(sandbox_url) as (process, start_s):
            rest_s = await self._finish(process)
        tool_calls = Counter(finished_calls(self._folder))
        return {
            "start_s": start_s,
            "time_s": killed_at_s + start_s + rest_s,
            "killed_at_s": killed_at_s,
            "interrupted": len(interrupted),
            "started_over": len(interrupted & self._model.started_over()),
            "repeated_tools": sum(tool_calls[number, 0] > 1 for number in interrupted),
        }

    @asynccontextmanager
    async def _started(self, sandbox_url: str) -> AsyncIterator[tuple[Child, float]]:
        """Yield the contender and the seconds of its start, and send it SIGKILL afterwards."""
        module, options = "plain_loop", {"keeps": self._contender.keeps}
        if self._contender.tool:
            module, options = "with_job", {"tool": self._contender.tool, "sandbox": sandbox_url}
        given = {"model": self._model.url, "scenario": asdict(self._scenario), **options}
        async with AsyncExitStack() as stack:
            # Only one run starts at a time, so that no start slows another.
            async with self._starting:
                begun_s = time.monotonic()
                process = await stack.enter_async_context(
                    child(f"benchmarks.comparison.{module}", self._folder, **given)
                )
            yield process, time.monotonic() - begun_s

    async def _finish(self, process: Child) -> float:
        """Train to the end, check the weights, and return the seconds of training."""
        begun_s = time.monotonic()
        samples = [Sample(*sample) for sample in await process.call("run")]
        took_s = time.monotonic() - begun_s
        # The other runs need this event loop meanwhile.
        await asyncio.to_thread(check, self._contender, self._scenario, samples)
        return took_s

    def _interrupted(self) -> set[int]:
        """Return the unfinished rollouts that have a complete turn to lose."""
        lengths = self._scenario.all_lengths()
        calls = finished_calls(self._folder)
        finished = {number for number, turn in calls if turn == lengths[number] - 1}
        return {call.rollout for call in self._model.calls if call.turn} - finished


def check(contender: Contender, scenario: Scenario, samples: Sequence[Sample]) -> None:
    """Raise RuntimeError unless the final weights were trained on the right rollouts."""
    per_step = scenario.groups_per_step * scenario.group_size
    steps = [step for step in range(1, scenario.steps + 1) for _ in range(per_step)]
    rollouts = {sample.rollout for sample in samples}
    rules = {
        "a step has the wrong number of rollouts": [sample.step for sample in samples] == steps,
        "a rollout was trained on twice": len(rollouts) == len(samples),
        "a task was skipped": rollouts == set(range(len(steps))),
        "a rollout is staler than the bound": all(
            sample.step - 1 - sample.version <= scenario.max_staleness for sample in samples
        ),
        "a rollout has wrong tokens or a wrong reward": all(
            sample.checksum == scenario.script(sample.rollout).expected_checksum()
            for sample in samples
        ),
    }
    if broken := [fault for fault, holds in rules.items() if not holds]:
        raise RuntimeError(
            f"{contender.name} trained wrongly with seed {scenario.seed}: {', and '.join(broken)}."
        )
