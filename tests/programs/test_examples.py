"""Saves each of examples/programs at every call, to verify docs/reference/programs.md."""

from __future__ import annotations

import json
import re

import httpx
import pytest

from quiesce.models.apis.scripted import response_to
from quiesce.testing import ToolCall, check_program
from tests.fresh import REPOSITORY
from tests.programs import harnesses
from tests.programs.harnesses import MINI, NEEDS_HARNESSES, PI

pytestmark = NEEDS_HARNESSES

EXAMPLES = sorted(path.stem for path in REPOSITORY.glob("examples/programs/*.py"))
CALC = "/workspace/calc.py"
FIRST = "head -c 8 /dev/urandom | od -x; echo 'a = 1' >> calc.py"
LAST = "echo 'c = 3' >> calc.py; rm -r old"
OLD, NEW = "a = 1\n", "a = 1\nb = 2\n"
PATCH = "*** Begin Patch\n*** Update File: calc.py\n@@\n a = 1\n+b = 2\n*** End Patch"
# The second turn uses the harness's own file tool. If it ran twice, it would add its line twice.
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


def checked(harness, tmp_path, model, **more):
    """Return the report, and how each run ended."""
    (tmp_path / "image/old").mkdir(parents=True)
    (tmp_path / "image/calc.py").write_text("# calc\n")
    log = tmp_path / "ends.jsonl"  # The reward is computed in a worker process.

    async def reward(finished) -> float:
        end = finished.limit or finished.code, (await finished.run("ls; cat calc.py")).output
        with log.open("a") as file:
            print(json.dumps(end), file=file)
        return 1.0

    options = harnesses.options(harness, tmp_path / "image", scratch=tmp_path) | more
    report = check_program(task={"task": "Repair calc.py."}, model=model, reward=reward, **options)
    return str(report), {tuple(json.loads(line)) for line in log.read_text().splitlines()}


@pytest.mark.parametrize("harness", EXAMPLES)
def test_an_example_resumes_from_every_call(harness, tmp_path):
    report, ends = checked(harness, tmp_path, SCRIPTS[harness])
    assert "can be saved: 4 cuts, 4 replayed, 0 handed off" in report
    assert ends == {(0, "calc.py\n# calc\na = 1\nb = 2\nc = 3\n")}


@pytest.mark.parametrize("harness", EXAMPLES)
def test_a_turn_limit_ends_an_example_after_the_same_tools(harness, tmp_path):
    report, ends = checked(harness, tmp_path, SCRIPTS[harness], max_turns=2, resume="handoff")
    assert "can be saved: 2 cuts, 0 replayed, 2 handed off" in report
    assert ends == {("max_turns", "calc.py\nold\n# calc\na = 1\nb = 2\n")}


def with_a_full_context(path, request, action, number):
    response = response_to(path, request, action, number)
    content = re.sub(rb'("(?:input|prompt|total)_tokens": )\d+', rb"\g<1>985000", response.content)
    return httpx.Response(200, content=content, headers={"content-type": "text/event-stream"})


@pytest.mark.parametrize(
    ("harness", "path"), [("claude_code", "/messages"), ("opencode", "/chat/completions")]
)
def test_a_run_with_built_in_tools_and_a_summary_replays_from_every_call(harness, path, tmp_path):
    first, edit, last, done = SCRIPTS[harness]

    def model(request, number):
        action = [first, edit, last, "<summary>It is repaired.</summary>", done][number - 1]
        return with_a_full_context(path, request, action, number) if number == 3 else action

    files = harnesses.options(harness, tmp_path).get("files", {})
    limit = '"policy": {"limit": {"context": 50000, "output": 4000}}'
    files = {name: text.replace('"policy": {}', limit) for name, text in files.items()}
    report, _ = checked(harness, tmp_path, model, files=files)
    assert "can be saved: 5 cuts, 5 replayed" in report


def test_claude_code_keeps_its_turns_inside_a_sub_agent(tmp_path):
    delegate = ToolCall(
        "Agent", description="a part", prompt="Add c.", subagent_type="general-purpose",
        run_in_background=False,
    )  # fmt: skip
    model = [
        ToolCall("Bash", command=FIRST),
        delegate,
        ToolCall("Bash", command=LAST),
        *["Done."] * 2,
    ]
    report, ends = checked("claude_code", tmp_path, model)
    assert "can be saved: 5 cuts, 5 replayed" in report
    assert ends == {(0, "calc.py\n# calc\na = 1\nc = 3\n")}
