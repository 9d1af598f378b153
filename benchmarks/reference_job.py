"""The reference job: what a coding agent's rollouts cost to hold, save, restore and replay."""

from __future__ import annotations

import statistics
from collections.abc import Mapping

import httpx
import msgspec
from attrs import evolve

from benchmarks.driver import Driver, Save, driven
from benchmarks.measure import median_of, raw_io, timed
from benchmarks.model import Model
from benchmarks.saves import MS
from benchmarks.tables import Table
from benchmarks.workload import GENERATED_TOKENS, Script, Shape, Shell, agent

MB = 1e6
MODEL_CALL_S = 10.0  # sets the rate at which rollouts take turns during a save
LATER_SAVES = 3
# A rollout takes two turns before each later save, and may take one more during the last.
FURTHER_TURNS = 2 * LATER_SAVES + 2
MEASURED_TURNS = 10
FIRST, RESTORED, TWO_TURNS = "first", "first after a restore", "after two turns each"
PLAYING, FIRST_SAVE, RESTORE, REPLAY = "all turns", "first save, net", "restore", "replay"
PROCESSES = ("trainer", "agent/0", "policy/0", "shell/0")


async def reference_job(shape: Shape, plane: str) -> list[Table]:
    setup = {"rollouts": shape.rollouts, "turns": shape.turns, "tokens": shape.tokens}
    setup |= {"waiting": shape.waiting, "call_s": MODEL_CALL_S, "repeats": LATER_SAVES}
    saves, memory, cpu, floors = (
        Table(kind, setup) for kind in ("job saves", "job memory", "job CPU", "job floors")
    )
    async with driven(shape, further_turns=FURTHER_TURNS, plane=plane) as job:
        await _measure(job, plane, saves, memory, cpu)
        await job.finish()
        writing, reading = raw_io(job.folder, shape.floor_bytes)
    cpu_s = (writing.cpu_s, reading.cpu_s, await _own_work_s(shape))
    floors.rows.append((plane, shape.floor_bytes / MB, *cpu_s))
    return [saves, memory, cpu, floors]


async def _measure(job: Driver, plane: str, saves: Table, memory: Table, cpu: Table) -> None:
    shape = job.shape
    idle_mb, _ = job.trainer.memory_mb()
    playing_s = await job.play(shape.turns)
    playing_mb, _ = job.trainer.memory_mb()
    first = await _save_while_moving(job)
    _, peak_mb = job.trainer.memory_mb()

    await job.start()
    restore_s = await job.restore()
    replay_s = await job.play(shape.turns)
    restored = await _save_while_moving(job)
    _, restored_peak_mb = job.trainer.memory_mb()

    await job.advance(shape.turns + 1)
    paced_turn_s = await _paced_turn_s(job)
    later = []
    for repeat in range(1, LATER_SAVES + 1):
        await job.advance(shape.turns + 2 * repeat)
        later.append(await _save_while_moving(job))
    median = sorted(later, key=lambda save: save.pause_s)[LATER_SAVES // 2]

    for name, save in ((FIRST, first), (RESTORED, restored), (TWO_TURNS, median)):
        times_ms = (save.pause_s * MS, *(save.phases[step] * MS for step in ("commit", "cut")))
        sizes_mb = (save.size_bytes / MB, save.new_bytes / MB)
        cpu_s = (save.cpu_s["all"], _net_s(save, paced_turn_s)["all"])
        saves.rows.append((plane, name, *times_ms, *cpu_s, *sizes_mb))
    peaks_mb = (peak_mb, restored_peak_mb, max(peak_mb, restored_peak_mb))
    memory.rows.append((plane, idle_mb, playing_mb, *peaks_mb))
    for name, used_s in (
        (PLAYING, playing_s),
        (FIRST_SAVE, _net_s(first, paced_turn_s)),
        (RESTORE, restore_s),
        (REPLAY, replay_s),
    ):
        ours_s = [used_s[process] for process in PROCESSES]
        cpu.rows.append((plane, name, used_s["all"], *ours_s, used_s["all"] - sum(ours_s)))


def _net_s(save: Save, turn_s: Mapping[str, float]) -> dict[str, float]:
    return {name: cpu_s - save.turns * turn_s.get(name, 0.0) for name, cpu_s in save.cpu_s.items()}


async def _save_while_moving(job: Driver) -> Save:
    async with job.model.trickling(MODEL_CALL_S):
        return await job.save()


async def _paced_turn_s(job: Driver) -> dict[str, float]:
    """Return the CPU time of a turn at the pace of `_save_while_moving`, without a save."""
    turns = max(1, job.shape.rollouts // 4)
    with job.trainer.cpu_s() as used_s:
        async with job.model.trickling(MODEL_CALL_S):
            await job.model.until_called(len(job.model.calls) + turns)
    return {name: cpu_s / turns for name, cpu_s in used_s.items()}


async def _own_work_s(shape: Shape) -> float:
    """Return the CPU time of the live rollouts' loops if every response is ready in memory."""
    model, task = Model(shape), shape.tasks()[0] | {"generation": 0}
    script, shell, bodies = Script.of(task), Shell(shape.observed_tokens), list[bytes]()
    for turn in range(shape.turns):
        output = shell.run(script.reply(turn)["content"])
        bodies += [model.reply(0, turn, with_ids=shape.asks_for_ids), msgspec.json.encode(output)]
    responses = iter(bodies * shape.rollouts)
    transport = httpx.MockTransport(lambda _: httpx.Response(200, content=next(responses)))
    async with httpx.AsyncClient(transport=transport) as http:
        with timed() as stretch:
            for _ in range(shape.rollouts):
                await agent(task, http)
    return stretch.cpu_s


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
    servers_ms = [
        statistics.mean(turn_s[name] for turn_s in turns_s) * MS
        for name in ("policy/0", "agent/0", "trainer", "all")
    ]
    table = Table("long turn", {"turns": MEASURED_TURNS})
    table.rows.append((shape.tokens, *servers_ms, _reply_floor_s(shape) * MS))
    return [table]


def _reply_floor_s(shape: Shape) -> float:
    """Return the least time needed to parse the last reply.

    The prompt ids that are already known are compared as bytes, and only the rest is parsed.
    """
    model, key = Model(shape), b'"prompt_token_ids":['
    previous, last = (model.reply(0, shape.turns - back, with_ids=True) for back in (2, 1))
    known = previous.partition(key)[2].partition(b"]")[0] + b","

    def read() -> None:
        at = last.index(key) + len(key)
        if not last.startswith(known, at):
            raise RuntimeError("The prompt does not continue the previous one.")
        msgspec.json.decode(last[:at] + last[at + len(known) :])

    return median_of(read, 41)
