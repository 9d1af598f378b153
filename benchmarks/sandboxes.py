"""What a sandbox's save point costs: `python -m benchmarks.sandboxes [--image NAME]` prints a
table of CPU times. With an image, it also measures Podman and gVisor."""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.program_fleet import all_cpu_s
from benchmarks.programs import make_image, show
from benchmarks.report import machine
from quiesce.sandbox import (
    CommandSandbox,
    ContainerSandbox,
    Contents,
    ExecRequest,
    GvisorSandbox,
    Launch,
    OverlaySandbox,
)

REPEATS = 7
MAKE = "for d in $(seq {}); do mkdir d$d; for f in $(seq 100); do echo $d $f > d$d/$f; done; done"
TURNS = {
    "No change": "cat d1/1",
    "3 files of 20 kB": "for f in a b c; do head -c 20000 /dev/urandom > $f; done",
    "Each among 100 new files": "for d in 1 2 3; do head -c 20000 /dev/urandom > d$d/1; done",
    "A new folder": "mktemp -d -p .",
}


async def measure(sandbox: CommandSandbox, folders: int) -> list[float]:
    """Return the median CPU time of a save point after each kind of turn, in ms.

    It includes the time spent both inside and outside the sandbox.
    """
    contents = Contents()

    async def turn(script: str) -> float:
        done = await sandbox.exec("box", ExecRequest(["sh", "-ec", f"{script}; sleep 0.03"]))
        assert done.code == 0, done
        before_s = all_cpu_s()
        await sandbox.save("box", contents)
        return (all_cpu_s() - before_s) * 1000

    try:
        await sandbox.start(Launch(name="box", task={}), None, contents)
        await turn(MAKE.format(folders))
        return [median([await turn(script) for _ in range(REPEATS)]) for script in TURNS.values()]
    finally:
        await sandbox.stop("box")


async def main(folder: Path, image: str | None) -> None:
    files = make_image(folder / "image", 5000, holes=True)
    sandboxes: dict[str, CommandSandbox] = {
        "`OverlaySandbox`": OverlaySandbox(files, scratch=folder),
        "With `copy_image=False`": OverlaySandbox(files, scratch=folder, copy_image=False),
    }
    if image:
        sandboxes["`ContainerSandbox`"] = ContainerSandbox(image, scratch=folder)
        sandboxes["`GvisorSandbox`"] = GvisorSandbox(image, scratch=folder)
    rows = []
    for name, folders in [*((name, 3) for name in sandboxes), ("`OverlaySandbox`", 200)]:
        rows.append((name, folders * 100, *await measure(sandboxes[name], folders)))
        print("Measured", rows[-1], file=sys.stderr)
    show(("Sandbox", "Files made inside", *TURNS), rows)
    print(f"Machine: {machine()}.")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sandboxes", description=__doc__)
    parser.add_argument("--image", help="a container image with coreutils")
    all_cpu_s()  # it counts only the threads and processes that start from now on
    with tempfile.TemporaryDirectory(prefix="quiesce_bench_") as scratch:
        asyncio.run(main(Path(scratch), parser.parse_args().image))
