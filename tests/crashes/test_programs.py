"""After a power cut while a workspace is being saved, a restore gets a complete save point."""

import asyncio
import gc
import hashlib
import random

import pytest

from quiesce import FolderStore
from tests import sampling
from tests.crashes.file_systems import on_each
from tests.program_world import DictSandbox, ProgramServerHarness

pytestmark = pytest.mark.timeout(3600)  # This allows for running all cases.

SAVED_AT = (2, 3, 5)


def files_after(turns):
    """Each turn adds a file, and rewrites another. They are large enough to be shared."""
    texts = {turn: hashlib.shake_128(bytes([turn])).hexdigest(60_000) for turn in range(turns + 1)}
    return {f"new{turn}": texts[turn] for turn in range(1, turns + 1)} | {"same": texts[turns][1:]}


async def program(box):
    async def tool(turn):
        box.files = files_after(turn)
        return "written"

    await box.talk(tool=tool)


async def live(disk):
    """Run the saves, and return the end of the disk's log after each one."""
    root = disk.live / "root"
    async with ProgramServerHarness(
        root, DictSandbox(program), store=FolderStore(root, keep_latest=1)
    ) as world:
        return [disk.now() async for _ in world.save_at_each(SAVED_AT)]


async def restored_turns(root, scratch):
    """Restore, check the files, and return the number of replayed turns (0 without a snapshot)."""
    sandbox = DictSandbox(program)
    async with ProgramServerHarness(root, sandbox, turns=0, scratch=scratch) as world:
        if not world.server._rollouts.entries:
            return 0
        reply = await world.run()
    assert sandbox.boxes[0].files == files_after(reply.replayed)
    return reply.replayed


@on_each("power cuts while workspaces are saved")
def test_a_restored_workspace_matches_its_save_point(disk, sample, tried, tmp_path):
    with disk:
        ends = asyncio.run(live(disk))
        gc.collect()  # This closes the servers' segment files.
        disk.unplug()
        states = list(disk.states(random.Random(sampling.name())))
        for state in {states[-1], *sample(states, 10)}:
            tried()
            durable = sum(end <= state.at for end in ends)
            possible = [0, *(turn - 1 for turn in SAVED_AT)][durable : durable + 2]
            with disk.after(state) as after:
                assert asyncio.run(restored_turns(after / "root", tmp_path)) in possible, state
