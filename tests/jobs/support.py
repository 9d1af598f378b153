"""Helpers shared by the tests of jobs and runs."""

import contextlib
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

from quiesce import Tool
from quiesce.rollouts import read
from tests.fresh import REPOSITORY
from tests.jobs import agents, fork_server
from tests.jobs.model import reply_to, wait_until

# No periodic save comes during a test, so whatever survives a crash is in the log.
WRITING_AHEAD = {"config": {"snapshot_attempt_interval_s": 3600}}


def options(url, **more):
    return {
        "agent": partial(agents.add_up, model=f"{url}/v1"),
        "model": url,
        "tools": {agents.TOOL: Tool(agents.counter, forkable=True)},
        "group_size": 2,
        "config": {"snapshot_attempt_interval_s": 0.05},
        "policy_options": {"reset_cache": False},
        **more,
    }


def tasks_of(step, count=2, **fields):
    return [{"name": f"s{step}t{number}", **fields} for number in range(count)]


def expected(task, generation):
    """Return the result of an undisturbed rollout."""
    said, total = [f"{task['name']}/{generation}"], 0
    for _ in range(int(task.get("turns", 3))):
        said.append(reply_to(said))
        total += int(said[-1])
        said.append(f"={total}")
    return {"reward": total, "said": said}


def saved_turns(folder):
    """Return the turns of each unfinished rollout in the newest snapshot and the log."""
    with contextlib.suppress(ValueError):
        return [history.turns for history in read(folder) if not history.finished]
    return []


def processes():
    """Return the parent and the name of each live process, except fork servers."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            name, _, rest = path.read_text().partition("(")[2].rpartition(")")
            if rest.split()[0] != "Z" and name != fork_server.NAME:
                found[int(path.parent.name)] = int(rest.split()[1]), name
    return found


def descendants(*pids):
    """Return the names of all descendants of these processes, by pid."""
    everyone, found = processes(), {}
    parents = pids
    while parents:
        children = {child: name for child, (of, name) in everyone.items() if of == parents[0]}
        found |= children
        parents = [*parents[1:], *children]
    return found


def wait_until_gone(pids):
    wait_until(lambda: not processes().keys() & set(pids))


@contextlib.contextmanager
def python(*arguments, cwd, env=()):
    """Start a process in a session of its own, as a shell or a scheduler does."""
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY), **dict(env)}
    with subprocess.Popen(
        [sys.executable, *map(str, arguments)], cwd=cwd, env=environment, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.kill()


def finish(process):
    """Return the exit status and output, once the process and its servers have all exited."""
    out, err = process.communicate()
    return process.returncode, out, err
