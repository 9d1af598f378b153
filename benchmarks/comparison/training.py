"""Runs the training contenders side by side, with and without kills, and checks what they learn."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from attrs import asdict, evolve, frozen
from starlette.types import Receive

from benchmarks.child import child
from benchmarks.comparison.scenario import Row, Sample, Scenario
from benchmarks.comparison.trainer import TOOL_LOG
from benchmarks.measure import file_sizes, temporary_folder
from benchmarks.model import Model
from benchmarks.workload import GENERATED_TOKENS, Shape


@frozen
class Contender:
    """A module of this package, with its options."""

    name: str
    module: str
    options: Mapping[str, object]


JOB = Contender("`Job`, tool with a codec", "with_job", {"has_codec": True})
JOB_REPLAYED = Contender("`Job`, replayed tool", "with_job", {"has_codec": False})
RESTARTS = Contender("Plain loop, restarts from its checkpoint", "plain_loop", {"keeps": "nothing"})
KEEPS = Contender("Plain loop, keeps finished rollouts", "plain_loop", {"keeps": "rollouts"})
KEEPS_GROUPS = Contender("Plain loop, keeps finished groups", "plain_loop", {"keeps": "groups"})
DROPS = Contender(
    "Plain loop, keeps groups, drops late ones",
    "plain_loop",
    {"keeps": "groups", "drops_late": True},
)
CONTENDERS = (JOB, JOB_REPLAYED, RESTARTS, KEEPS, KEEPS_GROUPS, DROPS)


async def share_generated(duration_s: float, receive: Receive) -> float:
    """Wait for a reply to be generated, and return how much of it was before the caller left."""
    begun_s = time.monotonic()
    with suppress(TimeoutError):
        await asyncio.wait_for(receive(), duration_s)
        return min(1.0, (time.monotonic() - begun_s) / duration_s)
    return 1.0


class CountingModel(Model):
    """Counts the tokens that it generates. Like vLLM, it ends a reply whose caller has left."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(Shape(group_size=scenario.group_size))
        self.tokens = 0
        self._scenario = scenario

    async def until_answered(self, rollout: int, turn: int, receive: Receive, /) -> None:
        share = await share_generated(self._scenario.model_call_s(rollout, turn), receive)
        self.tokens += round(share * GENERATED_TOKENS)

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


async def training(scenario: Scenario, contenders: Sequence[Contender] = CONTENDERS) -> list[Row]:
    """Return a row for each contender and seed with kills, and one without."""
    seeded = [evolve(scenario, seed=scenario.seed + offset) for offset in range(scenario.seeds)]
    runs = []
    async with asyncio.TaskGroup() as group:
        for is_killed in (True, False):
            for contender in contenders:
                for one in seeded:
                    model = CountingModel(one)
                    runs.append(group.create_task(_run(contender, one, model, is_killed)))
                    # Runs start one after another, so that none slows the start of the next.
                    await model.until_called(1)
    return [run.result() for run in runs]


async def _run(
    contender: Contender, scenario: Scenario, model: CountingModel, is_killed: bool
) -> Row:
    module = f"benchmarks.comparison.{contender.module}"
    kill_times_s = scenario.kill_times_s() if is_killed else []
    row: Row = {"contender": contender.name, "seed": scenario.seed, "killed": is_killed}
    row |= {"kills": 0, "cpu_s": 0.0, "memory_mb": 0.0}
    with temporary_folder() as folder:
        async with model.served():
            given = {"model": model.url, "scenario": asdict(scenario), "options": contender.options}
            begun_s = time.monotonic()
            for kill_s in [*kill_times_s, None]:
                async with child(module, folder, **given) as process:
                    left_s = None if kill_s is None else begun_s + kill_s - time.monotonic()
                    try:
                        weights = await asyncio.wait_for(process.call("run"), left_s)
                    except TimeoutError:
                        weights = None
                    row["time_s"] = time.monotonic() - begun_s
                    row["cpu_s"] += process.total_cpu_s()
                    row["memory_mb"] = max(row["memory_mb"], process.memory_mb()[1])
                if weights is not None:
                    break
                row["kills"] += 1
            row["start_s"] = model.calls[0].at_s - begun_s
            samples = [Sample(*sample) for sample in weights]
            # The other runs need this event loop meanwhile.
            await asyncio.to_thread(check, contender, scenario, samples)
            row |= _work(scenario, model, samples, folder)
    print(
        f"{contender.name}, seed {scenario.seed}, {row['kills']} kills: {row['time_s']:.0f} s",
        file=sys.stderr,
    )
    return row


def _work(scenario: Scenario, model: CountingModel, samples: Sequence[Sample], folder: Path) -> Row:
    """Compare what the model and the tool have done with what was trained on."""
    trained = {sample.rollout for sample in samples}
    scripts = {number: scenario.script(number) for number in {call.rollout for call in model.calls}}
    long = {number for number, script in scripts.items() if script.turns >= scenario.long_turns}
    commands = [
        scripts[number].reply(turn)["content"]
        for number in trained
        for turn in range(scripts[number].turns)
    ]
    tool_log = folder / TOOL_LOG
    return {
        "tokens": model.tokens,
        "needed_tokens": len(commands) * GENERATED_TOKENS,
        "tool_s": sum(map(float, tool_log.read_text().split())),
        "needed_tool_s": sum(map(scenario.tool_call_s, commands)),
        "long": len(long),
        "long_trained": len(long & trained),
        "long_started_over": len(long & model.started_over()),
        "disk_mb": (sum(file_sizes(folder).values()) - tool_log.stat().st_size) / 1e6,
    }


def check(contender: Contender, scenario: Scenario, samples: Sequence[Sample]) -> None:
    """Raise RuntimeError unless the final weights were trained on the right rollouts."""
    per_step = scenario.groups_per_step * scenario.group_size
    steps = [step for step in range(1, scenario.steps + 1) for _ in range(per_step)]
    rollouts = {sample.rollout for sample in samples}
    rules = {
        "a step has the wrong number of rollouts": [sample.step for sample in samples] == steps,
        "a rollout was trained on twice": len(rollouts) == len(samples),
        "a task was skipped": contender is DROPS or rollouts == set(range(len(steps))),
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
