"""What `quiesce run` shows on a real pseudo-terminal, and what it reads from one."""

import contextlib
import os
import re
import subprocess
import sys
import termios

import pytest
from starlette.responses import JSONResponse

from tests.fresh import REPOSITORY
from tests.jobs import agents

pytestmark = pytest.mark.new_interpreters

KEY = "sk-test-0123456789abcdef"
AGENT = """
import os, sys, httpx, quiesce.gym

http = httpx.AsyncClient(timeout=None)

async def ask(text):
    body = {"model": "m", "messages": [{"role": "user", "content": text}]}
    reply = await http.post(os.environ["OPENAI_BASE_URL"] + "/chat/completions", json=body)
    return reply.json()["choices"][0]["message"]["content"]

def grade(task):
    raise LookupError(f"no answer for {task['n']} with {os.environ['JUDGE_API_KEY']}")

async def noisy(task):
    print("<first", end="", flush=True)
    await ask(str(task["n"]))
    print(f" half {task['n']}>")
    print(f"<on a terminal: {sys.stdout.isatty()}>", file=sys.stderr)
    return grade(task) if task["n"] else 1

async def stops(task):
    said = await ask("a")
    added = (await http.post("TOOL/add", json={"n": task["n"]})).json()["total"]
    breakpoint()
    await ask("b")
    return added

async def cut_off(task):
    await ask("a")
    raise quiesce.gym.Outage("tool_server")

def stops_in_a_thread(task):
    added = task["n"]
    breakpoint()
    return added
""".replace("TOOL", agents.TOOL)


class Terminal:
    def __init__(self, descriptor, process):
        self.descriptor = descriptor
        self.process = process
        self.output = ""

    def read_until(self, text=None):
        """Read until this text is shown or, without one, until every process has exited."""
        start = len(self.output)
        with contextlib.suppress(OSError):
            while text is None or text not in self.output[start:]:
                self.output += os.read(self.descriptor, 4096).decode()
        assert text is None or text in self.output[start:], self.output

    def type(self, line):
        self.read_until("(Pdb) ")
        os.write(self.descriptor, f"{line}\n".encode())

    def finish(self):
        """Return the exit status, and the lines that remain on the screen."""
        self.read_until()
        return self.process.wait(), [
            line.rpartition("\r\x1b[K")[2] for line in self.output.split("\r\n")
        ]


@contextlib.contextmanager
def on_a_terminal(folder, model, *options):
    (folder / "agent.py").write_text(AGENT)
    (folder / "tasks.jsonl").write_text("".join(f'{{"n": {n}}}\n' for n in range(3)))
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (24, 100))
    line = [sys.executable, "-m", "quiesce", "run", "tasks.jsonl", "--model", model.url, *options]
    with subprocess.Popen(
        ["setsid", "--ctty", *line],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY), "TERM": "xterm", "JUDGE_API_KEY": KEY},
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
    ) as process:
        os.close(theirs)
        try:
            yield Terminal(ours, process)
        finally:
            process.kill()
            os.close(ours)


def test_prints_and_one_traceback_appear_above_a_status_that_shows_a_rate_limit(tmp_path, model):
    model.refuse = lambda request: JSONResponse({"error": "Slow down."}, 429)
    options = ("--agent", "agent:noisy", "--out", "runs/first", "--concurrency", "1")
    with on_a_terminal(tmp_path, model, *options) as terminal:
        terminal.read_until("0/3 tasks, 1 call rate-limited")
        model.refuse = lambda request: None
        code, screen = terminal.finish()
    assert code == 3, terminal.output
    [status] = [line for line in screen if "/3 tasks" in line]
    assert status.startswith("[############] 3/3 tasks, "), status
    assert screen.count("<on a terminal: True>") == 3
    assert {"<first half 1>", "<first half 2>"} <= set(screen)

    assert screen.count("Traceback (most recent call last):") == 1
    frames = [re.search(r'(\w+\.py)", line \d+, in (\w+)', line) for line in screen]
    assert [found.groups() for found in frames if found] == [
        ("agent.py", "noisy"),
        ("agent.py", "grade"),
    ]
    assert "LookupError: no answer for 1 with ***" in screen
    assert "raised       LookupError in 2 rollouts, first in p1_g0" in screen
    assert (KEY in terminal.output, "the loop of" in terminal.output) == (False, False)


@pytest.mark.slow
def test_a_breakpoint_works_with_the_tools_and_the_model_options(tmp_path, model):
    options = (
        *("--agent", "agent:stops", "--tool", f"{agents.TOOL}=tests.jobs.agents:counter"),
        *("--model-name", "new", "--sampling", "temperature=0", "--timeout", "1ms"),
        *("--foreground", "--only", "2"),
    )
    with on_a_terminal(tmp_path, model, *options) as terminal:
        terminal.type("!added += 40")
        terminal.type("continue")
        code, screen = terminal.finish()
    assert (code, 'result       {"reward": 42.0}' in screen) == (0, True), terminal.output
    assert [(body["model"], body["temperature"]) for *_, body in model.requests] == [("new", 0)] * 2


@pytest.mark.slow
def test_ctrl_c_at_a_breakpoint_ends_every_process_and_restores_the_echo(tmp_path, model):
    options = ("--agent", "agent:stops_in_a_thread", "--foreground")
    with on_a_terminal(tmp_path, model, *options) as terminal:
        terminal.type("p added + 1234")
        terminal.read_until("(Pdb) ")
        os.write(terminal.descriptor, b"\x03")
        code, screen = terminal.finish()
        assert termios.tcgetattr(terminal.descriptor)[3] & termios.ECHO
    assert (code, "1234" in screen) == (130, True), terminal.output


@pytest.mark.slow
def test_a_rollout_in_the_foreground_does_not_start_over(tmp_path, model):
    with on_a_terminal(tmp_path, model, "--agent", "agent:cut_off", "--foreground") as terminal:
        code, _ = terminal.finish()
    assert (code, len(model.requests)) == (3, 1), terminal.output
