"""What the engine itself adds to a save: participants that do nothing, against the bare awaits."""

from __future__ import annotations

import statistics

from benchmarks.measure import timed
from benchmarks.tables import Table
from quiesce import Anchor, Attempt, Config, Engine, MemoryStore, Participant, Restore

HOOKS = ("preflight", "pause", "prepare", "drain", "commit", "cut", "resume")


class Idle(Participant):
    """Has every hook of a save, and nothing to do."""

    def __init__(self, name: str) -> None:
        self.name = name

    async def preflight(self, attempt: Attempt) -> None: ...
    async def pause(self, attempt: Attempt) -> None: ...
    async def prepare(self, attempt: Attempt) -> None: ...
    async def drain(self, attempt: Attempt) -> None: ...
    async def commit(self, attempt: Attempt) -> None: ...
    async def cut(self, attempt: Attempt) -> None: ...
    async def renew(self, attempt: Attempt | Restore) -> None: ...
    async def resume(self, attempt: Attempt | Restore) -> None: ...


async def overhead(counts: list[int], repeats: int) -> list[Table]:
    table = Table("engine")
    for count in counts:
        idle = [Idle(f"idle{number}") for number in range(count)]
        engine = Engine(Config(), MemoryStore(), idle, anchor=lambda: Anchor(1, "weights"))
        saves, cpu, awaits = list[float](), list[float](), list[float]()
        for _ in range(repeats):
            with timed() as stretch:
                await engine.save()
            saves.append(stretch.took_s)
            cpu.append(stretch.cpu_s)
            with timed() as stretch:
                for hook in HOOKS:
                    for participant in idle:
                        await getattr(participant, hook)(None)
            awaits.append(stretch.took_s)
        await engine.close()
        table.rows.append(
            (count, *(statistics.median(times) * 1e3 for times in (saves, cpu, awaits)))
        )
    return [table]
