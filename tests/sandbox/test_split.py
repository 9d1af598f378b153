"""During a replay in a real sandbox, the program's built-in tools see each turn's files."""

import sys
from pathlib import Path

from quiesce.sandbox import OverlaySandbox
from tests.program_world import ProgramServerHarness, saved_at
from tests.sandboxes import needs_bubblewrap

PYTHON = Path(sys.executable).resolve()
AGENT = """
import json, os, subprocess, urllib.request
messages, url = [{"role": "user", "content": "fix it"}], os.environ["OPENAI_BASE_URL"]
seen, born = [], os.stat("/proc/self").st_mtime
for command in ("echo 2 > fact; echo kept > ~/note", "true", "rm fact", ""):
    body = json.dumps({"messages": messages, "tools": [{"name": "bash"}]}).encode()
    with urllib.request.urlopen(url + "/chat/completions", body) as reply:
        messages.append(json.load(reply)["choices"][0]["message"])
    messages.append({"role": "tool", "content": "ok"})
    if command:
        seen.append((open("fact").read().strip(), os.stat("fact").st_mtime >= born))
        subprocess.run(command, shell=True)
print(seen, os.listdir(), open(os.environ["HOME"] + "/note").read().strip())
"""


@needs_bubblewrap
async def test_a_replayed_program_sees_each_turns_files_and_keeps_its_home_folder(tmp_path):
    (image := tmp_path / "image").mkdir()
    (image / "fact").write_text("1")
    sandbox = OverlaySandbox(image, scratch=tmp_path)
    options = {"command": [PYTHON, "-IS", "-c", AGENT], "resume": "replay"}
    await saved_at(tmp_path / "root", sandbox, 4, **options)
    async with ProgramServerHarness(tmp_path / "root", sandbox, **options) as world:
        reply = await world.run()
    assert reply.replayed == 3
    assert reply.result["output"] == "[('1', False), ('2', True), ('2', True)] [] kept\n"
