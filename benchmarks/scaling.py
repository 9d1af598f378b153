"""What limits the size of a job, in this source tree and in the last release, in one run."""

from __future__ import annotations

import asyncio
import io
import shutil
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from attrs import evolve

from benchmarks.child import REPOSITORY, SOURCE_TREE, Child, child
from benchmarks.driver import driven
from benchmarks.measure import file_sizes, temporary_folder
from benchmarks.model import NEVER, Model
from benchmarks.peers.compare import JOB, LANGGRAPH_TUNED, paced_turn_s
from benchmarks.saves import MS
from benchmarks.scaling_trainer import SCREENSHOT_BYTES
from benchmarks.tables import Table
from benchmarks.workload import GENERATED_TOKENS, Shape

RELEASE = "8ccfb996"
IDLE_SAVES = 8
PERIODIC_SAVES = 4
Figures = dict[str, float]


class Target(NamedTuple):
    """The limit of a figure, as a number or as a share of the release's figure."""

    title: str
    limit: float | None = None
    is_share: bool = False


TARGETS = {
    "trainer": Target("Trainer's CPU per turn, before it reads the batch (ms)", 1 / 12, True),
    "reading": Target("Trainer's CPU per turn, to read the batch (ms)"),
    "blocked": Target("Turns missed while the trainer holds the GIL (%)", 10),
    "memory": Target("Trainer's memory per rollout since the checkpoint (kB)", 2),
    "idle": Target("CPU of a save without changes, `job.save()` (ms)", 1 / 15, True),
    "periodic": Target("CPU of a save without changes, periodic (ms)", 1 / 15, True),
    "fsyncs": Target("fsyncs per save, 8 workers", 40),
    "bytes": Target("Bytes written per generated token, 8 workers", 96),
    "screens": Target("CPU per turn with screenshots, against no job", 2),
    "copies": Target("Size of the archive, against its screenshots", 1.1),
    "paced": Target("Total CPU per turn, paced, against tuned LangGraph", 1),
    "first save": Target("Reference job, CPU of the first save (s)", 0.39, True),
    "restore": Target("Reference job, CPU of a restore (s)", 0.48, True),
}
# Every Python process of a job imports this from its folder. Each fsync adds a byte to a file.
_COUNT_FSYNCS = """\
import os
counter = os.open(os.path.dirname(__file__) + "/fsyncs", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
for name in ("fsync", "fdatasync"):
    setattr(os, name, lambda fd, sync=getattr(os, name): os.write(counter, b".") and sync(fd))
"""


async def scaling(reference: Shape) -> list[Table]:
    """Measure every figure in both trees in turn. All sizes follow from the reference job's."""
    table = Table("scaling", {"turns": reference.turns, "idle": 16 * reference.rollouts})
    with _released_tree() as release:
        for measure in MEASUREMENTS:
            results = []
            for tree in (release, REPOSITORY):
                SOURCE_TREE.set(tree)
                results.append(await measure(reference))
            for name, result in results[1].items():
                title, limit, is_share = TARGETS[name]
                limit = limit and limit * (results[0][name] if is_share else 1)
                verdict = limit and ("met" if result <= limit else "**missed**")
                table.rows.append((title, results[0][name], limit, result, verdict))
                print(*table.rows[-1], file=sys.stderr)
    return [table]


@contextmanager
def _released_tree() -> Iterator[Path]:
    files = subprocess.check_output(["git", "archive", RELEASE], cwd=REPOSITORY)
    with temporary_folder() as folder, tarfile.open(fileobj=io.BytesIO(files)) as archive:
        archive.extractall(folder, filter="data")
        for name in ("child.py", "scaling_trainer.py"):
            shutil.copy(Path(__file__).with_name(name), folder / "benchmarks")
        yield folder


def _with_rollouts(shape: Shape, share: float, **changes: Any) -> Shape:
    groups = max(1, round(shape.rollouts * share / shape.group_size))
    return evolve(shape, rollouts=groups * shape.group_size, waiting_groups=0, **changes)


@asynccontextmanager
async def _job(shape: Shape, **options: Any) -> AsyncIterator[tuple[Child, Model, Path]]:
    model = Model(shape)
    model.hold_from(NEVER)
    with temporary_folder() as folder:
        (folder / "sitecustomize.py").write_text(_COUNT_FSYNCS)
        async with model.served():
            options |= {"model": model.url, "group_size": shape.group_size}
            async with child("benchmarks.scaling_trainer", folder, **options) as trainer:
                yield trainer, model, folder


async def trainer_cpu(reference: Shape) -> Figures:
    """One group has a further turn, which is held so that the step is not returned yet."""
    shape = _with_rollouts(reference, 1 / 2)
    async with _job(shape) as (trainer, model, _):
        model.hold_from(shape.turns)
        with trainer.cpu_s() as playing_s:
            await trainer.call("start", [*shape.tasks(1)[:1], *shape.tasks()[1:]])
            await trainer.wait_for(model.until_held(shape.group_size))
            await trainer.call("until_unfinished", shape.group_size)
        with trainer.cpu_s() as reading_s:
            model.hold_from(NEVER)
            await trainer.call("finish")
    scale = MS / shape.rollouts / shape.turns
    return {"trainer": playing_s["trainer"] * scale, "reading": reading_s["trainer"] * scale}


async def blocked_trainer(reference: Shape, seconds: int = 8) -> Figures:
    shape = _with_rollouts(reference, 1 / 16, turns=1000)
    async with _job(shape) as (trainer, model, _):
        model.call_s = 0.5
        await trainer.call("start", shape.tasks())
        await trainer.wait_for(model.until_called(2 * shape.rollouts))
        first = len(model.calls)
        await asyncio.sleep(seconds)
        second = len(model.calls)
        await trainer.call("hold_gil", seconds)
        return {"blocked": max(0.0, 100 * (1 - (len(model.calls) - second) / (second - first)))}


async def trainer_memory(reference: Shape) -> Figures:
    """Rollouts have the reference job's tokens in one turn, since tracing the memory is slow."""
    shape = _with_rollouts(reference, 1, turns=1, observed_tokens=reference.tokens, group_size=1)
    sizes = []
    async with _job(shape) as (trainer, _, _):
        for step in range(3):  # The first step fills pools and caches.
            sizes.append(await trainer.call("allocated_bytes"))
            tasks = evolve(shape, rollouts=3 * shape.rollouts).tasks()
            await trainer.call("play", tasks[step::3])
        return {"memory": (await trainer.call("allocated_bytes") - sizes[1]) / shape.rollouts / 2e3}


async def idle_save(reference: Shape) -> Figures:
    shape = _with_rollouts(reference, 16, turns=2, observed_tokens=20)
    options = {"concurrency": shape.rollouts, "workers": 2, "config": {"max_backoff_s": 1}}
    async with _job(shape, **options) as (trainer, model, _):
        model.hold_from(1)
        await trainer.call("start", shape.tasks())
        await trainer.wait_for(model.until_held(shape.rollouts))
        before = await trainer.call("save")
        with trainer.cpu_s() as used_s:
            saves = [await trainer.call("save") for _ in range(IDLE_SAVES)][-1] - before
        await trainer.call("until_periodic", 1)
        with trainer.cpu_s() as periodic_s:
            await trainer.call("until_periodic", PERIODIC_SAVES)
    return {"idle": used_s["all"] * MS / saves, "periodic": periodic_s["all"] * MS / PERIODIC_SAVES}


async def storage_traffic(reference: Shape, call_s: float = 10.0) -> Figures:
    shape = _with_rollouts(reference, 1 / 8, turns=1000)
    async with _job(shape, workers=8) as (trainer, model, folder):

        async def counts_after(turns: int) -> tuple[int, ...]:
            await trainer.wait_for(model.until_called(turns * shape.rollouts))
            saves = await trainer.call("save")
            fsyncs = (folder / "fsyncs").stat().st_size
            return saves, len(model.calls), fsyncs, trainer.written_bytes()

        model.call_s = call_s
        await trainer.call("start", shape.tasks())
        pairs = zip(await counts_after(2), await counts_after(4), strict=True)
        model.hold_from(0)  # The model cannot be stopped in the middle of a call.
        await trainer.wait_for(model.until_held(shape.rollouts))
        model.call_s = 0.0
    saves, turns, fsyncs, written = (after - before for before, after in pairs)
    return {"fsyncs": fsyncs / saves, "bytes": written / turns / GENERATED_TOKENS}


async def screenshots(reference: Shape) -> Figures:
    shape = Shape(rollouts=4, turns=min(30, reference.turns), group_size=1, waiting_groups=0)
    async with _job(shape, has_screen=True) as (trainer, model, folder):
        model.call_s = 0.3
        tasks = [task | {"model": model.url} for task in shape.tasks()]
        plain_s = await trainer.call("cpu_s_without_job", tasks)
        with trainer.cpu_s() as used_s:
            await trainer.call("play", tasks)
        size_bytes = sum(file_sizes(folder / "root" / "rollouts").values())
    copies = size_bytes / shape.rollouts / shape.turns / SCREENSHOT_BYTES
    return {"screens": used_s["all"] / plain_s, "copies": copies}


async def paced(reference: Shape) -> Figures:
    shape = _with_rollouts(reference, 1 / 8)
    return {"paced": await paced_turn_s(JOB, shape) / await paced_turn_s(LANGGRAPH_TUNED, shape)}


async def save_and_restore(reference: Shape) -> Figures:
    async with driven(reference) as job:
        await job.play(reference.turns)
        save = await job.save()
        await job.start()
        return {"first save": save.cpu_s["all"], "restore": (await job.restore())["all"]}


MEASUREMENTS = (
    *(trainer_cpu, blocked_trainer, trainer_memory, idle_save, storage_traffic, screenshots),
    *(paced, save_and_restore),
)
