"""Runs `quiesce run` in real processes, on a task file in a temporary folder."""

from __future__ import annotations

import json
import os
import signal

from tests.jobs import agents
from tests.jobs.model import wait_until
from tests.jobs.support import expected, finish, python

SHELL = ("--agent", "tests.jobs.drilled_agents:shell")
AGENT = (
    *("--agent", "tests.jobs.agents:add_up"),
    *("--tool", f"{agents.TOOL}=tests.jobs.agents:counter", "--forkable", agents.TOOL),
)
PROGRAM = """
import json, os, subprocess, sys, urllib.request

messages = [{"role": "user", "content": sys.argv[1]}]
for _ in range(3):
    body = json.dumps({"messages": messages}).encode()
    url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
    reply = json.load(urllib.request.urlopen(url, body))["choices"][0]["message"]
    command = ["sh", "-c", f"echo {reply['content']} >> numbers; wc -l < numbers"]
    messages += [reply, {"role": "user", "content": subprocess.check_output(command, text=True)}]
print(os.environ["OPENAI_API_KEY"])
"""


class Folder:
    def __init__(self, path, model):
        self.path, self.out, self.model = path, path / "out", model

    def write(self, tasks):
        (self.path / "tasks.jsonl").write_text("".join(json.dumps(task) + "\n" for task in tasks))

    def start(self, *more, agent=AGENT, **options):
        line = ("run", "tasks.jsonl", "--model", self.model.url, "--out", "out", *agent, *more)
        return python("-m", "quiesce", *line, cwd=self.path, **options)

    def run(self, *more, **options):
        with self.start(*more, **options) as process:
            return finish(process)

    def kill_at_turn(self, number, *more, **options):
        """Start the run, and send it SIGKILL once a rollout waits for the reply of that turn."""
        self.model.holds = lambda prompt, turn: turn == number
        with self.start(*more, **options) as process:
            wait_until(lambda: self.model.held or process.poll() is not None)
            os.killpg(process.pid, signal.SIGKILL)
            assert finish(process)[0] == -signal.SIGKILL
        wait_until(lambda: not self.model.held)
        self.model.release()

    def quiesce(self, *line):
        with python("-m", "quiesce", *line, cwd=self.path) as process:
            return finish(process)

    def results(self):
        lines = (self.out / "results.jsonl").read_text().splitlines()
        return sorted(map(json.loads, lines), key=lambda one: (one["task_index"], one["sample"]))

    def assert_complete(self, tasks, samples=1):
        assert [(one["id"], json.loads(one["result"])) for one in self.results()] == [
            (f"p{index}_g{sample}", expected(task, sample))
            for index, task in enumerate(tasks)
            for sample in range(samples)
        ]
