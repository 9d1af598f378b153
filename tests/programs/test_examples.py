"""Each example of examples/programs, cut at every call: the verdicts of docs/harnesses.md."""

from __future__ import annotations

import pytest

from quiesce.testing import ToolCall, check_program
from tests.fresh import REPOSITORY
from tests.programs import harnesses
from tests.programs.harnesses import MINI, NEEDS_HARNESSES, PI

pytestmark = NEEDS_HARNESSES

CALC = "/workspace/calc.py"
FIRST = "head -c 8 /dev/urandom | od -x; echo 'a = 1' >> calc.py"
LAST = "echo 'c = 3' >> calc.py; rm -r old"
OLD, NEW = "a = 1\n", "a = 1\nb = 2\n"
PATCH = "*** Begin Patch\n*** Update File: calc.py\n@@\n a = 1\n+b = 2\n*** End Patch"
# The second turn is for the harness's own file tool: done twice, it would add its line twice.
SCRIPTS = {
    PI: [
        ToolCall("bash", command=FIRST),
        ToolCall("edit", path=CALC, edits=[{"oldText": OLD, "newText": NEW}]),
        ToolCall("bash", command=LAST),
        "Done.",
    ],
    MINI: [
        ToolCall("bash", command=FIRST),
        ToolCall("bash", command="echo 'b = 2' >> calc.py"),
        ToolCall("bash", command=LAST),
        ToolCall("bash", command="echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"),
    ],
    "codex": [
        ToolCall("exec_command", cmd=FIRST),
        ToolCall("exec_command", cmd=f"apply_patch <<'END'\n{PATCH}\nEND"),
        ToolCall("exec_command", cmd=LAST),
        "Done.",
    ],
    "claude_code": [
        [ToolCall("Bash", command=FIRST), ToolCall("Read", file_path=CALC)],
        ToolCall("Edit", file_path=CALC, old_string=OLD, new_string=NEW),
        ToolCall("Bash", command=LAST),
        "Done.",
    ],
    "opencode": [
        ToolCall("bash", command=FIRST, description="first"),
        ToolCall("edit", filePath=CALC, oldString=OLD, newString=NEW),
        ToolCall("bash", command=LAST, description="last"),
        "Done.",
    ],
}
HANDED_OFF = {"claude_code"}


@pytest.mark.parametrize(
    "harness", sorted(path.stem for path in REPOSITORY.glob("examples/programs/*.py"))
)
def test_an_example_goes_on_from_every_call(harness, tmp_path):
    (tmp_path / "image/old").mkdir(parents=True)
    (tmp_path / "image/calc.py").write_text("# calc\n")
    ends = []

    async def reward(finished) -> float:
        ends.append((finished.code, (await finished.run("ls; cat calc.py")).output))
        return 1.0

    options = harnesses.options(harness, tmp_path / "image", scratch=tmp_path)
    task = {"task": "Repair calc.py."}
    report = check_program(task=task, model=SCRIPTS[harness], reward=reward, **options)
    ways = "0 replayed, 4 handed off" if harness in HANDED_OFF else "4 replayed, 0 handed off"
    assert f"can be saved: 4 cuts, {ways}" in str(report)
    assert set(ends) == {(0, "calc.py\n# calc\na = 1\nb = 2\nc = 3\n")}
