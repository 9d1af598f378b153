"""Snapshots of a program in a sandbox stay restorable by replay.

`python -m tests.released.test_coding_agents NAME` adds one in the current format. Old ones stay.
"""

import asyncio
import sys
import tempfile
from pathlib import Path

import pytest

from quiesce.sandbox import OverlaySandbox
from tests.program_world import ProgramServerHarness
from tests.released import HERE, pack, unpack
from tests.sandboxes import needs_bubblewrap

KEPT = HERE / "coding_agents"
AGENT = """
import json, os, subprocess, urllib.request
messages, url = [{"role": "user", "content": "fix it"}], os.environ["OPENAI_BASE_URL"]
for command in ("echo 1 >> log; rm old", "echo 2 >> log; ln -s log link", "echo 3 >> link", ""):
    body = json.dumps({"messages": messages, "tools": [{"name": "bash"}]}).encode()
    with urllib.request.urlopen(url + "/chat/completions", body) as reply:
        messages.append(json.load(reply)["choices"][0]["message"])
    printed = subprocess.check_output(command + "\\nls", shell=True, text=True)
    messages.append({"role": "tool", "content": printed})
print([message["content"] for message in messages[2:6:2]], open("log").read().split())
"""


def world_in(folder: Path, scratch: Path) -> ProgramServerHarness:
    (image := scratch / "image").mkdir()
    (image / "old").write_text("old")
    command = [Path(sys.executable).resolve(), "-IS", "-c", AGENT]
    sandbox = OverlaySandbox(image, scratch=scratch)
    return ProgramServerHarness(
        folder / "root", sandbox, command=command, resume="replay", scratch=scratch
    )


@needs_bubblewrap
@pytest.mark.parametrize("archive", sorted(KEPT.iterdir()), ids=lambda path: path.name)
async def test_an_archived_program_resumes_by_replay(archive, tmp_path):
    unpack(archive, tmp_path)
    async with world_in(tmp_path, tmp_path) as world:
        reply = await world.run()
    assert (reply.replayed, reply.turns) == (2, 4)
    assert reply.result["output"] == "['log\\n', 'link\\nlog\\n'] ['1', '2', '3']\n"


async def write(name: str) -> None:
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as scratch:
        async with world_in(Path(folder), Path(scratch)) as world:
            await world.stop_at(3)
            await world.save()
        pack(Path(folder), KEPT / f"{name}.tar.xz")


if __name__ == "__main__":
    asyncio.run(write(sys.argv[1]))
