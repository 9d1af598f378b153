"""`check_program`, with real programs in real sandboxes."""

import sys
from pathlib import Path

import pytest

from quiesce.sandbox import OverlaySandbox
from quiesce.testing import ToolCall, check_program
from tests.sandboxes import needs_bubblewrap

pytestmark = needs_bubblewrap

AGENT = """
import json, os, subprocess, urllib.request
messages, url = [{"role": "user", "content": "go"}], os.environ["OPENAI_BASE_URL"]
while True:
    body = json.dumps({"messages": messages, "tools": [{"name": "sh"}]}).encode()
    with urllib.request.urlopen(url + "/chat/completions", body) as reply:
        messages.append(message := json.load(reply)["choices"][0]["message"])
    if "tool_calls" not in message:
        break
    command = json.loads(message["tool_calls"][0]["function"]["arguments"])["command"]
    %s
    printed = subprocess.run(command, shell=True, capture_output=True, text=True).stdout
    messages.append({"role": "tool", "content": printed})
"""
MODEL = [ToolCall("sh", command=f"echo {n} >> log; date +%N | tee now") for n in "12"] + ["done"]
RANDOM_COMMAND = "command += ' # ' + os.urandom(4).hex()"


@pytest.fixture
def check(tmp_path):
    (tmp_path / "image").mkdir()
    sandbox = OverlaySandbox(tmp_path / "image", scratch=tmp_path)

    def check(line="pass", model=MODEL, **options):
        command = [Path(sys.executable).resolve(), "-IS", "-c", AGENT % line]
        return str(check_program(command, sandbox=sandbox, model=model, **options))

    return check


def test_the_report_for_a_savable_program_is_one_line(check):
    said = check().partition(" ")[2]
    assert said == "can be saved: 3 cuts, 3 replayed, 0 handed off, 0 started over, 0 wrong"


def test_commands_that_differ_each_time_need_a_handoff(check):
    assert "can be saved: 3 cuts, 1 replayed, 2 handed off" in check(RANDOM_COMMAND)


def test_a_start_over_fails_unless_it_is_accepted(check):
    model = MODEL[1:]
    with pytest.raises(AssertionError, match=r"turn 2: started over: .* runs `echo 2"):
        check(RANDOM_COMMAND, model, resume="replay")
    said = check(RANDOM_COMMAND, model, resume="replay", may_start_over=True)
    assert "cannot always be saved: 2 cuts, 1 replayed, 0 handed off, 1 started over" in said


def test_state_that_a_program_loses_in_a_handoff_is_detected(check):
    with pytest.raises(AssertionError, match=r"turn 2: wrong: other files at the end: \./count$"):
        check("open('count', 'w').write(str(len(messages)))", resume="handoff")


def test_a_later_request_that_differs_after_a_restore_is_found(check):
    counts_its_turns = "messages.append({'role': 'tool', 'content': f'turn {len(messages) // 3}'})"
    said = r"turn 2: wrong: the model saw something else in call 3: .* is 'turn 0', not 'turn 1'"
    with pytest.raises(AssertionError, match=said):
        check(counts_its_turns, resume="handoff")


def test_a_program_that_fails_without_a_restore_is_reported(check):
    with pytest.raises(AssertionError, match="fails without any restore: model call 2: the script"):
        check(model=MODEL[:1])
