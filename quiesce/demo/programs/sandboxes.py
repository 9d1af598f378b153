"""Configures the demo's sandboxes, and finds and removes their leftovers."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable
from pathlib import Path

from quiesce.demo.options import DemoPaths
from quiesce.demo.programs.repositories import REPOSITORIES, TESTS
from quiesce.sandbox import Contents, Launch, OverlaySandbox, SandboxError
from quiesce.sandboxes.backends.scratch import Scratch

INSIDE = Path(__file__).resolve().with_name("inside")
ENV = {
    "PATH": f"{sys.base_prefix}/bin:/usr/bin:/bin",
    # Cached bytecode would hide an edit that keeps a file's size and happens within a second.
    "PYTHONDONTWRITEBYTECODE": "1",
}


def sandbox(places: DemoPaths, ports: Iterable[int] = ()) -> OverlaySandbox:
    """Return a factory of sandboxes, each with a copy of its task's repository.

    `ports` are the host's ports that a sandbox may connect to.
    """
    return OverlaySandbox(
        lambda task: places.repositories / task["repository"],
        read_only=INSIDE,
        ports=ports,
        scratch=places.scratch,
    )


async def try_out(places: DemoPaths) -> None:
    """Check that each repository's tests fail in a sandbox.

    Raises `SandboxError` if they do not, or if this machine cannot start a sandbox.
    """
    boxes = sandbox(places)
    for name in REPOSITORIES:
        launch = Launch(
            name=name, task={"repository": name}, command=TESTS.split(), env=ENV, files={},
            door="http://127.0.0.1:1024",  # never called: the tests start no shell
        )  # fmt: skip
        try:
            ended = await (await boxes.start(launch, None, Contents())).wait()
        finally:
            await boxes.stop(name)
        if "FAILED (failures=" not in ended.output:
            raise SandboxError(
                f"the tests of {name} should fail before the agent has fixed its code, but they "
                f"reported no failure: {ended.output}"
            )


def folders(places: DemoPaths) -> list[str]:
    """Return the paths of the sandbox folders that still exist."""
    return sorted(str(path) for path in places.scratch.glob("*/*"))


def processes(places: DemoPaths) -> list[int]:
    """Return the pids of this demo's sandbox processes.

    Sandboxes do not inherit the demo's marker variable. But the scratch folder appears in
    bubblewrap's arguments, and in the mounts of every process inside.
    """
    name, found = f"{places.scratch.name}/".encode(), []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_bwrap = (process / "comm").read_bytes() == b"bwrap\n"
            if name in (process / ("cmdline" if is_bwrap else "mountinfo")).read_bytes():
                found.append(int(process.name))
    return sorted(found)


def remove(places: DemoPaths) -> None:
    """Remove the folders of killed sandboxes at the end of the demo.

    Normally the next server to start removes them, but none starts after the last kill.
    """
    with contextlib.suppress(OSError, SandboxError):
        scratch = Scratch(places.scratch, "overlay")
        for claim in scratch.abandoned():
            claim.remove()
        scratch.path.rmdir()
        places.scratch.rmdir()
