"""Writes terminal tasks, runs them and reads their results."""

from __future__ import annotations

import json
import sys

from tests.jobs.support import finish, python
from tests.terminal.containers import IMAGE
from tests.terminal.tasks import write_task

HARBOR = f"{sys.prefix}/bin/harbor"


def trial_result(folder, process):
    ended = finish(process)
    assert ended[0] == 0, ended
    [path] = folder.glob("jobs/j/*/result.json")
    assert not list(folder.glob("jobs/.quiesce/j/*/*"))
    result = json.loads(path.read_text())
    error = result["exception_info"]
    assert result["verifier_result"], (error, ended)
    return result["verifier_result"]["rewards"]["reward"], error and error["exception_type"]


def write(folder, test, *, solution="touch out", agent="touch out", toml="", dockerfile=""):
    files = {
        "instruction.md": agent,
        "tests/test.sh": f"#!/bin/bash\n{test}\necho $(($? == 0)) > /logs/verifier/reward.txt\n",
        "environment/Dockerfile": f"FROM {IMAGE}\n{dockerfile}",
    }
    if solution:
        files["solution/solve.sh"] = f"#!/bin/bash\n{solution}\n"
    write_task(folder, files, toml)


def start(folder, *options):
    return python("-m", "quiesce", "run", "tasks", "--out", "out", *options, cwd=folder)


def run(folder, *options):
    with start(folder, *options) as process:
        return finish(process)


def rows_of(folder):
    rows = map(json.loads, (folder / "out/results.jsonl").read_text().splitlines())
    return {json.loads(row["task"])["name"]: row for row in rows}
