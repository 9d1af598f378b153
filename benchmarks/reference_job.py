"""The reference job: what a coding agent's rollouts cost to play, save, restore and replay."""

from __future__ import annotations

import statistics

from attrs import evolve

from benchmarks.driver import Driver, Save, driven
from benchmarks.measure import file_sizes
from benchmarks.saves import MS
from benchmarks.tables import Table
from benchmarks.workload import GENERATED_TOKENS, Shape

MB = 1e6
MODEL_CALL_S = 10.0  # sets the rate at which rollouts take turns during a save
LATER_SAVES = 3
# A rollout takes two turns before each later save, and may take one more during the last.
FURTHER_TURNS = 2 * LATER_SAVES + 2
MEASURED_TURNS = 10
PROCESSES = ("agent/0", "policy/0", "shell/0", "trainer")


async def reference_job(shape: Shape) -> list[Table]:
    async with driven(shape, further_turns=FURTHER_TURNS) as job:
        playing_s = await job.play(shape.turns)
        first = await _save_while_moving(job)
        _, peak_mb = job.trainer.memory_mb()
        folder_bytes = sum(file_sizes(job.root).values())

        await job.start()
        restart_s = await job.restore()
        # The supervisor only imports, and its time varies by as much as a restore takes.
        restore_s = sum(restart_s[name] - job.first_start_s[name] for name in PROCESSES)
        replay_s = (await job.play(shape.turns))["all"]
        await _save_while_moving(job)
        _, restored_peak_mb = job.trainer.memory_mb()

        later = []
        for repeat in range(1, LATER_SAVES + 1):
            await job.advance(shape.turns + 2 * repeat)
            later.append(await _save_while_moving(job))
        await job.finish()

    turns = (shape.rollouts + shape.waiting) * shape.turns
    setup = {
        "rollouts": shape.rollouts,
        "turns": shape.turns,
        "tokens": shape.tokens,
        "waiting": shape.waiting,
    }
    row = (
        *(playing_s[process] / turns * MS for process in ("all", *PROCESSES)),
        max(peak_mb, restored_peak_mb),
        first.size_bytes / MB,
        folder_bytes / MB,
        first.pause_s * MS,
        statistics.median(save.pause_s for save in later) * MS,
        statistics.median(save.new_bytes for save in later) / MB,
        restore_s,
        replay_s,
    )
    return [Table("job", setup, [row])]


async def _save_while_moving(job: Driver) -> Save:
    async with job.model.trickling(MODEL_CALL_S):
        return await job.save()


async def long_turn(tokens: int) -> list[Table]:
    """Measure the last turns of one rollout before it has this many tokens."""
    shape = Shape(rollouts=1, group_size=1, waiting_groups=0, observed_tokens=300)
    shape = evolve(shape, turns=tokens // (shape.observed_tokens + GENERATED_TOKENS))
    turns_s = []
    async with driven(shape) as job:
        await job.play(shape.turns - MEASURED_TURNS)
        for turn in range(shape.turns - MEASURED_TURNS, shape.turns):
            turns_s.append(await job.advance(turn + 1))  # noqa: PERF401
        await job.finish()
    processes_ms = [
        statistics.mean(turn_s[name] for turn_s in turns_s) * MS
        for name in ("all", "agent/0", "policy/0")
    ]
    return [Table("long turn", {"turns": MEASURED_TURNS}, [(shape.tokens, *processes_ms)])]
