"""Plays agent.py in a real sandbox, saves it at its last model call, and restores it."""

import json
import shutil
from typing import NamedTuple

from quiesce import Refused
from tests.program_world import ProgramServerHarness
from tests.sandboxes import HELPERS


class Restored(NamedTuple):
    """The result of a restored rollout.

    `kept` counts the turns that were not played again. `checked` is the output of the reward's
    command.
    """

    kept: int
    checked: str


class StartedOver(Exception):
    pass


async def restored(lab, steps, check="true", *, first="py:", entry="", crashes=1, **options):
    """Play `steps`, crash at the last model call, restore, and run `check` in the sandbox.

    Args:
        first: The agent's step before its first model call.
        entry: Shell lines that run before the agent.
        options: Options for the program server.

    Raises:
        StartedOver: The rollout could not be continued.
    """
    for script in ("agent.py", "counter.py"):
        shutil.copy(HELPERS / script, lab.image)
    command = [lab.python, "-IS", "agent.py", json.dumps([first, *steps])]
    if entry:
        command = ["sh", "-ec", f'{entry}\nexec "$@"', "entry", *command]

    async def reward(finished):
        assert finished.code == 0, finished.output
        return {"checked": (await finished.run(check)).output}

    def world():
        return ProgramServerHarness(
            lab.image.parent / "root", lab.sandbox, turns=len(steps), command=command,
            env={"PY": f"{lab.python} -IS"}, reward=reward, **options,
        )  # fmt: skip

    for _ in range(crashes):
        async with world() as crashing:
            await crashing.stop_at(len(steps) + 1)
            await crashing.save()
    async with world() as again:
        try:
            reply = await again.run()
        except Refused as refusal:
            raise StartedOver(refusal.detail) from None
    assert reply.error is None
    return Restored(reply.replayed, reply.result["checked"])
