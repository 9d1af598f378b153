"""Send SIGKILL to each kind of Gym server in each phase, while the job keeps running.

    python -m tests.kills.lost [words]     runs only the drills whose names contain all the words

Prints the cost of each loss, by kind of server and phase. The exit code is 1 if anything is lost or
duplicated. The folder of a failed drill is retained, with its logs.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from collections import ChainMap
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import groupby
from multiprocessing import get_context
from pathlib import Path

from tests.kills.lost.drill import LOSSES, Cost, Drill, Loss, forkserver

AT_A_TIME = 2
COLUMNS = {
    "turns redone": "turns",
    "tool calls redone": "tool_calls",
    "start-overs": "start_overs",
    "left out": "left_out",
}


def try_all(folder: Path, losses: Sequence[Loss]) -> dict[Loss, Cost]:
    costs: dict[Loss, Cost] = {}
    with forkserver(folder) as forks:
        for loss in losses:
            try:
                costs[loss] = Drill(loss, folder / str(loss), forks).run()
            except AssertionError as error:
                costs[loss] = Cost(problems=(str(error),))
            print(f"{loss}: {costs[loss]}", file=sys.stderr)
    return costs


def table(costs: Mapping[Loss, Cost]) -> list[list[object]]:
    rows: list[list[object]] = [["server", "phase", "kills", *COLUMNS, "lost or doubled"]]
    for (kind, phase), losses in groupby(costs, lambda loss: (loss.kind, loss.phase)):
        of_row = [costs[loss] for loss in losses]
        sums = [sum(getattr(cost, name) for cost in of_row) for name in COLUMNS.values()]
        rows.append([kind, phase, len(of_row), *sums, sum(len(cost.problems) for cost in of_row)])
    return rows


def main(words: Sequence[str]) -> int:
    losses = [loss for loss in LOSSES if all(word in str(loss) for word in words)]
    if not losses:
        sys.exit(f"no drill has all of these words; their names are like {LOSSES[2]}")
    folder, begun_s = Path(tempfile.mkdtemp(prefix="quiesce-lost-")), time.monotonic()
    shares = [losses[first::AT_A_TIME] for first in range(AT_A_TIME)]
    with ProcessPoolExecutor(AT_A_TIME, mp_context=get_context("fork")) as pool:
        found = ChainMap(*pool.map(partial(try_all, folder), shares))
    costs = {loss: found[loss] for loss in losses}
    head, *rows = table(costs)
    for row in (head, *rows):
        cells = (f"{cell:>{len(str(name))}}" for cell, name in zip(row[2:], head[2:], strict=True))
        print(f"{row[0]:9} {row[1]:8}", *cells, sep="  ")
    failed = [loss for loss, cost in costs.items() if cost.problems]
    for loss in failed:
        print(f"{folder / str(loss)}:", *costs[loss].problems, sep="\n  ")
    print(f"{len(costs)} kills, {len(failed)} failed, {time.monotonic() - begun_s:.0f} s")
    if not failed:
        shutil.rmtree(folder)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
