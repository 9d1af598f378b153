"""What programs in sandboxes cost: `python -m benchmarks.programs [SECTION ...]` prints a table
for each section. Servers, engine, sandboxes and files are real; the model is scripted."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise, product
from pathlib import Path
from statistics import mean, median

from attrs import frozen

from benchmarks.measure import timed
from benchmarks.program_agent import FILE_BYTES, Task, path_of, write
from benchmarks.program_fleet import AGENT, Copy, Programs, layered, overlay, programs, walk
from benchmarks.report import grid, machine
from benchmarks.saves import MS, Save, middle
from quiesce.sandbox import Contents, Launch, Sandbox

FILES, CHANGES, TURNS = 50_000, 20, 10
MODEL_S, REPLIES = 0.2, 20
AT_ONCE = 64
SUB_AGENTS, TOOL_SHARES, SUB_AGENT_MODEL_S, SUB_AGENT_S = (2, 4, 8), (0.2, 0.5), 1.0, 180.0
NAME, NO_DOOR = "p0_g0", "http://127.0.0.1:0/key"
Maker = Callable[[Path, Path], Sandbox]  # makes a sandbox from an image and a scratch folder


def task_of(name: str = NAME, **given: object) -> Task:
    usual = Task(name=name, files=FILES, makes=False, changes=CHANGES, conversations=1, tool_s=0.0)
    return usual | given


def make_image(folder: Path, files: int, *, holes: bool = False) -> Path:
    """Create a folder with this many files.

    With `holes`, the files are sparse. They are quick to create, and cost a save just as much.
    """
    folder.mkdir()
    for path in (folder / path_of(number) for number in range(files)):
        if holes:
            path.parent.mkdir(exist_ok=True)
            with path.open("wb") as file:
                file.truncate(FILE_BYTES)
        else:
            write(path)
    return folder


@frozen
class Turns:
    """The measurements of one program's turns.

    Attributes:
        copies: The save point of each turn. The first is from before any change.
        saves: The snapshot of each turn, in the same order.
        late_s: How long each copy continued after the model had answered.
        took_s: How long each model call took, as measured by the program.
    """

    copies: Sequence[Copy]
    saves: Sequence[tuple[Save, int]]  # with its new bytes, counted before they are shared
    late_s: Sequence[float]
    took_s: Sequence[float]

    @property
    def cpu_ms(self) -> float:
        return middle(copy.cpu_s for copy in self.copies[2:])


async def turns(folder: Path, sandbox: Sandbox, task: Task, count: int, replies: int) -> Turns:
    """Play `count` turns with a snapshot after each, then `replies` turns without snapshots.

    In those later turns, a model call takes `MODEL_S`. The newest snapshot is that of turn `count`.
    """
    async with programs(folder, sandbox) as (fleet, job):
        fleet.begin(task)
        await fleet.until("save_points", 1)
        saves = []
        for turn in range(count + 1):
            await fleet.take_a_turn([NAME] if turn else [])
            saves.append((save := await job.save(), save.new_bytes))
        copies, model = fleet.sandbox.copies, fleet.model
        model.go_on(MODEL_S)
        await fleet.until("save_points", count + replies + 2)
        timed_ones = slice(count + 1, count + 1 + replies)
        ends = zip(copies[timed_ones], model.answered_s[timed_ones], strict=True)
        late_s = [max(0.0, copy.ended_s - answered_s) for copy, answered_s in ends]
        return Turns(copies[: count + 1], saves, late_s, model.took_s[1:][timed_ones])


async def restore_s(folder: Path, sandbox: Sandbox, task: Task) -> tuple[float, float]:
    """Return the time to restore the snapshot, and then to replay the program to its save point."""
    async with programs(folder, sandbox) as (fleet, job):
        with timed() as reading:
            await job.engine.restore()
        with timed() as replaying:
            fleet.begin(task, saved_turns=TURNS)
            await fleet.until("by_replay", 1)
    return reading.took_s, replaying.took_s


async def cost_of_a_turn(folder: Path) -> None:
    image, empty = make_image(folder / "image", FILES), make_image(folder / "empty", 0)
    cases: dict[str, tuple[Maker, Path, Task]] = {
        "`OverlaySandbox`, files in the image": (overlay, image, task_of()),
        "The same with `copy_image=False`": (layered, image, task_of()),
        "`ExecSandbox`, files in the image": (walk, image, task_of()),
        "`OverlaySandbox`, files made inside": (overlay, empty, task_of(makes=True)),
    }
    each, waits, once = [], [], []
    for name, (maker, given, task) in cases.items():
        here = folder / "case"
        found = await turns(here, maker(given, here), task, TURNS, REPLIES)
        copies, saves = found.copies[2:], found.saves[2:]
        each.append(
            (
                *(name, middle(copy.took_s for copy in copies), found.cpu_ms),
                median(new_bytes for _, new_bytes in saves) / 1000,
                middle(save.whole.took_s for save, _ in saves),
                middle(save.saved.pause_s for save, _ in saves),
            )
        )
        more_s = [took_s - MODEL_S for took_s in found.took_s]
        waits.append((name, middle(found.late_s), middle(more_s), max(more_s) * MS))
        if task["makes"]:
            copy, (save, new_bytes) = found.copies[1], found.saves[1]
            reading_s, replaying_s = await restore_s(here, maker(given, here), task)
            once = [
                (f"First save point ({copy.cpu_s:.1f} s of CPU)", copy.took_s),
                (f"First snapshot ({new_bytes / 1e9:.2f} GB)", save.whole.took_s),
                ("Its pause", save.saved.pause_s),
                ("Restore: `engine.restore`", reading_s),
                (f"Restore: files into a new sandbox, and replay of {TURNS} turns", replaying_s),
            ]
        shutil.rmtree(here)
    columns = "Save point ms", "CPU ms", "kB added to a snapshot", "Snapshot ms", "Pause ms"
    show(("Sandbox", *columns), each)
    show(("1 GB made inside", "Seconds"), once)
    show(("Sandbox", "Waits for the copy ms", "Longer in all ms", "At most ms"), waits)


async def cost_of_a_start(folder: Path) -> None:
    """Measure how long sandboxes take to start and stop.

    The first start reads the whole image. Later ones only list it, except in a container.
    """
    rows = []
    for files in (1000, FILES):
        image = make_image(folder / f"image{files}", files)
        for name, maker in {"Copy": overlay, "Overlay": layered, "Container": walk}.items():
            sandbox, times_s = maker(image, folder / "scratch"), []
            for _ in range(2):
                launch = Launch(
                    name=NAME, task={}, command=["true"], env={}, files={}, door=NO_DOOR
                )
                with timed() as starting:
                    await (await sandbox.start(launch, None, Contents())).wait()
                with timed() as stopping:
                    await sandbox.stop(NAME)
                times_s.append(starting.took_s)
            rows.append((name, files, *times_s, stopping.took_s))
    show(("Sandbox", "Files", "First start s", "Later start s", "Stop s"), rows)


async def many_at_once(folder: Path) -> None:
    image, names = make_image(folder / "image", 1000), [f"p{n}_g0" for n in range(AT_ONCE)]
    async with programs(folder, overlay(image, folder)) as (fleet, job):
        before_mb = _pss_mb(Path("/proc/self"))
        with timed() as starting:
            for name in names:
                fleet.begin(task_of(name, files=1000))
            await fleet.until("save_points", AT_ONCE)
        rows = [("Until all have their first save point, s", starting.took_s)]
        for some in (names, names[:1]):
            saves = []
            for _ in range(5):
                await fleet.take_a_turn(some)
                saves.append(await job.save())
            after = f"after {len(some)} took a turn, ms"
            rows.append((f"Pause {after}", middle(save.saved.pause_s for save in saves)))
            rows.append((f"Whole save {after}", middle(save.whole.took_s for save in saves)))
        own_mb, used = _pss_mb(Path("/proc/self")), Counter[bool]()
        for process in _descendants(Path("/proc/self")):
            used[bytes(AGENT) + b"\0{" in (process / "cmdline").read_bytes()] += _pss_mb(process)
    rows += [
        ("Servers and engine, without programs, MB", before_mb),
        (f"Servers and engine, with {AT_ONCE}, MB", own_mb),
        ("Each sandbox, without its program, MB", used[False] / AT_ONCE),
    ]
    show((f"{AT_ONCE} programs", "Measured"), rows)


async def sub_agents(folder: Path) -> None:
    """Measure save points with sub-agents. All cases run at once, because they mostly sleep."""
    image = make_image(folder / "image", 0)

    async def case(count: int, share: float) -> tuple[object, ...]:
        here, tool_s = folder / f"{count}-{share}", SUB_AGENT_MODEL_S * share / (1 - share)
        async with programs(here, overlay(image, here), scattered=True) as (fleet, _):
            fleet.model.go_on(SUB_AGENT_MODEL_S)
            fleet.begin(task_of(changes=0, conversations=count, tool_s=tool_s))
            await fleet.until("save_points", 1)
            gaps = [(b[0] - a[0], b[1] - a[1]) for a, b in pairwise(await _save_points(fleet))]
            most_turns = fleet.server.counts["most_unsaved_turns"]
        in_turns, in_s = zip(*gaps, strict=True)
        return (
            count,
            f"{share:.0%}",
            len(gaps) - 1,
            mean(in_turns),
            most_turns,
            mean(in_s),
            max(in_s),
        )

    rows = await asyncio.gather(*(case(*given) for given in product(SUB_AGENTS, TOOL_SHARES)))
    between = "Turns between, mean", "Most unsaved turns", "Seconds between, mean", "Longest"
    show(("Conversations", "Time in tools", "Save points", *between), rows)


async def _save_points(fleet: Programs) -> list[tuple[int, float]]:
    """Return the turn count and the time at the start, at each save point and at the end."""

    def now() -> tuple[int, float]:
        return len(fleet.model.answered_s), time.perf_counter()

    found = [now()]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SUB_AGENT_S):
            while True:
                await fleet.until("save_points", fleet.server.counts["save_points"] + 1)
                found.append(now())
    return [*found, now()]


def _descendants(process: Path) -> Iterator[Path]:
    for children in process.glob("task/*/children"):
        with contextlib.suppress(FileNotFoundError):  # a thread that has ended
            for child in (Path("/proc", pid) for pid in children.read_text().split()):
                yield child
                yield from _descendants(child)


def _pss_mb(process: Path) -> float:
    """Return the process's memory, with shared pages divided among the processes that use them."""
    lines = (process / "smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1000


def show(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    print(grid(columns, rows), end="\n\n", flush=True)


# "many" runs first because it measures memory, and "start" would leave memory allocated.
SECTIONS = {
    "many": many_at_once,
    "start": cost_of_a_start,
    "turn": cost_of_a_turn,
    "sub-agents": sub_agents,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.programs", description=__doc__)
    parser.add_argument("sections", nargs="*", help=f"of {', '.join(SECTIONS)}; the default is all")
    names = parser.parse_args().sections or list(SECTIONS)
    if unknown := set(names) - set(SECTIONS):
        parser.error(f"Unknown section {min(unknown)}. Choose from {', '.join(SECTIONS)}.")
    for name in filter(names.__contains__, SECTIONS):
        # With sub-agents, quiesce warns about the very thing that the section measures.
        level = logging.ERROR if name == "sub-agents" else logging.WARNING
        logging.getLogger("quiesce.gym.program").setLevel(level)
        with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as folder:
            asyncio.run(SECTIONS[name](Path(folder)))
        print(f"Machine: {machine()}.\n", flush=True)


if __name__ == "__main__":
    main()
