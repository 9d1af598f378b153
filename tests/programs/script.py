"""The model's scripted replies for one rollout of 15 calls, and the repository that it works on.

Each turn leaves a trace that shows whether it was lost or repeated. Halfway through each turn, a
command waits for the test's permission to continue, so a kill can hit a tool without a race.
"""

from __future__ import annotations

import re
from pathlib import Path

from quiesce.testing import ToolCall
from tests.programs.harnesses import MINI

CALLS = 15
EFFECT_TURN = 9
TOKEN = re.compile(r"token-[0-9a-f]{16}")
IMAGE = {
    "calc.py": "# calc\n",
    "old/keep.txt": "kept\n",
    "old/deep/drop.txt": "dropped\n",
    "outside": (
        "#!/bin/bash\n"
        "exec 3<>/dev/tcp/127.0.0.1/$OUTSIDE_PORT\n"
        "printf 'GET /%s HTTP/1.0\\r\\n\\r\\n' $1 >&3\n"
        "cat <&3 >/dev/null\n"
    ),
}
INVENT = "echo token-$(od -An -N8 -tx8 /dev/urandom | tr -d ' ') >> token.txt"
# The two halves of each turn's command.
HALVES = {
    1: ("ls", "cat calc.py"),
    2: (INVENT, "cat token.txt"),
    3: ("echo 'a = 1' >> calc.py", "echo 'b = 2' >> calc.py"),
    4: ("sleep 3600 >/dev/null 2>&1 & echo started", "kill $!; wait"),
    5: ("sed -i 's/^a = 1$/a = 1\\nc = 3/' calc.py", "true"),
    6: ("mkdir new && mv old/keep.txt new/", "rm -r old && ls"),
    7: ("echo 'first notes' > notes.md", "true"),
    8: ("echo scratch >> /tmp/scratch", "echo more >> notes.md; ln -s notes.md link"),
    EFFECT_TURN: ("echo sending >> sent.txt", "./outside effect"),
    10: ("echo 'd = 4' >> calc.py", "chmod +x calc.py; cat calc.py"),
    11: ("sed -i 's/^d = 4$/d = 4\\ne = 5/' calc.py", "true"),
    12: ("mkdir old && echo again >> old/new.txt", "ls -R old; ls missing"),
    13: ("cat /tmp/scratch >> notes.md", "cat token.txt notes.md"),
    14: ("echo 'f = 6' >> calc.py", "cat calc.py"),
}


def _edit(old: str, new: str) -> ToolCall:
    return ToolCall("edit", path="calc.py", edits=[{"oldText": old, "newText": old + new}])


# Calls of pi's built-in tools, which replace the first half. They use no shell, so a replay runs
# them again: the edits would add their lines twice, and the write would lose what turn 8 added.
OF_PI = {
    5: _edit("a = 1\n", "c = 3\n"),
    7: ToolCall("write", path="notes.md", content="first notes\n"),
    11: _edit("d = 4\n", "e = 5\n"),
}
FILES = {
    "calc.py": "# calc\na = 1\nc = 3\nb = 2\nd = 4\ne = 5\nf = 6\n",
    "link": "first notes\nmore\nscratch\n",
    "new/keep.txt": "kept\n",
    "notes.md": "first notes\nmore\nscratch\n",
    "old/new.txt": "again\n",
    "outside": IMAGE["outside"],
    "sent.txt": "sending\n",
    "token.txt": "TOKEN\n",
}


def make_image(folder: Path) -> Path:
    for name, text in IMAGE.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    (folder / "outside").chmod(0o755)
    return folder


def answer(harness: str, turn: int) -> str | list[ToolCall]:
    if turn == CALLS:
        submit = ToolCall("bash", command="echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT")
        return [submit] if harness == MINI else "Done."
    first, second = HALVES[turn]
    if harness != MINI and turn in OF_PI:
        return [OF_PI[turn], ToolCall("bash", command=f"./outside middle/{turn}")]
    return [ToolCall("bash", command=f"{first}; ./outside middle/{turn}; {second}")]
