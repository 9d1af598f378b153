"""Measures the cut of a data plane with many token-capture rows, of which a few are new."""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from attrs import frozen

from benchmarks.tables import Table
from quiesce import Anchor, Attempt, Config, Engine, FolderStore, Participant, Saved
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.packed import put_packed
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import CAPTURE, DataPlane, Row, batches

ROW = {"token_ids": list(range(20)), "logprobs": [-0.5] * 20}
TOP, TOKENS = 20, 100
KINDS = ("TransferQueue", "TransferQueueRows")


class Histories(Participant):
    """Stands in for Gym by listing every row, because a snapshot includes only the listed rows."""

    name = "gym"

    def __init__(self) -> None:
        self.rows: dict[str, list[str]] = {}

    async def commit(self, _: Attempt) -> dict[str, dict[str, list[str]]]:
        return {"_rows": self.rows}


async def cuts(count: int) -> list[Table]:
    table = Table("cut", {"tokens": len(ROW["token_ids"])})
    both = await _two_cuts(DataPlanePart(MemoryDataPlane()), count, ROW)
    table.rows.append((count, "memory", *both.row()))
    for kind in KINDS:
        with transfer_queue() as plane:
            both = await _two_cuts(_participant(kind, plane), count, ROW)
        table.rows.append((count, kind, *both.row()))
    return [table]


async def top_logprobs(count: int) -> list[Table]:
    """Measure cuts of large rows, which store the top logprobs as well as the chosen tokens."""
    draw = random.Random(1)
    ids = [[draw.randrange(150_000) for _ in range(TOP)] for _ in range(TOKENS)]
    logprobs = [[-10 * draw.random() for _ in range(TOP)] for _ in range(TOKENS)]
    chosen = {"token_ids": [top[0] for top in ids], "logprobs": [top[0] for top in logprobs]}
    row = {**chosen, "top_ids": ids, "top_logprobs": logprobs}
    table = Table("top logprobs", {"rows": count, "top": TOP, "tokens": TOKENS})
    for kind in KINDS:
        with transfer_queue() as plane:
            both = await _two_cuts(_participant(kind, plane), count, row)
        rate = both.size_mb / both.first_s
        table.rows.append((kind, both.size_mb, both.first_s, rate, both.second_s))
    return [table]


@contextmanager
def transfer_queue() -> Iterator[DataPlane]:
    from quiesce.participants.transfer_queue import cluster

    plane = cluster.start(2, num_cpus=12)
    try:
        yield plane
    finally:
        cluster.stop(plane)


def _participant(kind: str, plane: DataPlane) -> DataPlanePart:
    from quiesce import transfer_queue as ours

    part: DataPlanePart = getattr(ours, kind)(plane)
    return part


@frozen
class _Cuts:
    first_s: float
    second_s: float
    keys_s: float
    size_mb: float  # of the second snapshot

    def row(self) -> tuple[float, ...]:
        times = self.first_s * 1e3, self.second_s * 1e3
        return (*times, self.first_s / self.second_s, self.keys_s * 1e3)


async def _two_cuts(part: DataPlanePart, count: int, row: Row) -> _Cuts:
    gym, taken = Histories(), list[float]()
    with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
        store = FolderStore(Path(folder) / "root")
        engine = Engine(Config(), store, [gym, part], anchor=lambda: Anchor(1, "weights"))
        for begin, end in ((0, count), (count, count + count // 100)):
            for keys in batches(f"p{number}/call-1" for number in range(begin, end)):
                await put_packed(part.plane, CAPTURE, dict.fromkeys(keys, row), {})
                gym.rows |= {key.partition("/")[0]: [key] for key in keys}
            saved = await engine.save()
            assert isinstance(saved, Saved), saved
            taken.append(saved.phases["cut"])
        begun_s = time.perf_counter()
        await part.plane.keys(CAPTURE)
        keys_s = time.perf_counter() - begun_s
        files = (Path(folder) / "root" / saved.snapshot).rglob("*")
        size_mb = sum(file.stat().st_size for file in files if file.is_file()) / 1e6
        await engine.close()
    return _Cuts(taken[0], taken[1], keys_s, size_mb)
