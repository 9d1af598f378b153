"""Runs many tasks in one job, kills the job three times, and counts what each restore preserved."""

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import time
from collections import Counter

import pytest

from tests import sampling
from tests.fresh import REPOSITORY
from tests.jobs.model import served
from tests.terminal.containers import MINI_FOLDERS
from tests.terminal.tasks import SLOW_COMMAND, SLOW_S, TASKS, SolvingModel, write_tasks

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(3600)]
SAMPLE = ["python-repl", "slim-image"]
IS_FULL = sampling.name() == sampling.ALL
NAMES = os.environ.get("TASKS", "").split() or (list(TASKS) if IS_FULL else SAMPLE)
TASKS_PER_JOB = 5 * (os.cpu_count() or 1)
PATIENCE_S = 600
INSIDE = SLOW_COMMAND - 0.5  # This command count means that the slow command is running.
TURNS = 7  # There are five steps, the list of ids, and "done".


class Drill:
    """Runs one of the agents in trainer.py."""

    # Each pair gives the number of commands before the save and before the kill.
    kills = ((2, 2), (3, INSIDE), (5, 6))

    def __init__(self, folder, names, agent, sandbox, url):
        self.names = names
        write_tasks(folder / "tasks", names)
        self.folder, self.agent, self.sandbox, self.url = folder, agent, sandbox, url

    def arguments(self):
        script = "from tests.terminal.trainer import main; main()"
        return ["-c", script, self.agent, self.sandbox, self.url]

    def save(self):
        self.process.send_signal(signal.SIGUSR1)
        self.wait_for(lambda: not (self.folder / "saved").exists() and "a save")
        (self.folder / "saved").unlink()

    def wrong(self):
        results = json.loads((self.folder / "results.json").read_text())
        return {
            n: results[n]
            for n in self.names
            if (results[n]["reward"], results[n]["turns"]) != (1, TURNS)
        }

    @contextlib.contextmanager
    def running(self):
        env = os.environ | {"PYTHONPATH": str(REPOSITORY), "OPENAI_API_KEY": "unused-key"}
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen(
                [sys.executable, *self.arguments()], cwd=self.folder, env=env, stdout=log,
                stderr=log, start_new_session=True,
            )  # fmt: skip
        try:
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait(60)

    def log(self):
        return (self.folder / "log").read_text()[-5000:]

    def wait_for(self, missing):
        deadline_s = time.monotonic() + PATIENCE_S
        while what := missing():
            if self.process.poll() is not None or time.monotonic() > deadline_s:
                pytest.fail(f"Waited in vain for {what}.\n{self.log()}")
            time.sleep(0.1)


class HarborDrill(Drill):
    """Runs one of Harbor's agents with Harbor's own commands."""

    kills = ((2, 2), (3, INSIDE), (5, 5))

    def arguments(self):
        line = f"run -p tasks -m openai/m -o jobs --job-name j -y -q -a {self.agent}"
        line += f" -n {len(self.names)} -e quiesce.harbor:{self.sandbox.title()}Environment"
        if (self.folder / "jobs").exists():
            line = "job resume -p jobs/j"
        elif self.agent == "terminus-2":
            # On a busy machine, asciinema drops the first keys, which the script never retypes.
            line += f" --ak api_base={self.url} --ak record_terminal_session=false"
        else:
            line += f" --ae PATH=/usr/local/bin:/usr/sbin:/usr/bin:{sys.prefix}/bin"
            line += f" --ae OPENAI_BASE_URL={self.url} --ae LITELLM_LOCAL_MODEL_COST_MAP=True"
            line += " --ak skip_install=true"
            line += f" --ek read_only={json.dumps(MINI_FOLDERS, separators=',:')}"
        return [f"{sys.prefix}/bin/harbor", *line.split()]

    def save(self):
        """Do nothing, because each model call starts a save, which the kill may interrupt."""

    def wrong(self):
        trials = [json.loads(path.read_text()) for path in self.folder.glob("jobs/j/*/result.json")]
        assert sorted(trial["task_name"] for trial in trials) == sorted(self.names)
        return {
            trial["task_name"]: trial["exception_info"]
            for trial in trials
            if (trial["verifier_result"] or {}).get("rewards") != {"reward": 1}
        }


def kill_and_finish(drill, model):
    """Yield the outcome of each task's restore after each kill."""

    def play_until(commands):
        model.limit = commands
        drill.wait_for(lambda: [n for n in drill.names if model.waiting.get(n, 0) < commands])

    restored = 0
    for saved, killed in (*drill.kills, (math.inf, None)):
        model.limit, model.earliest = saved, {}
        with drill.running():
            if killed is None:
                assert drill.process.wait(PATIENCE_S) == 0, drill.log()
            else:
                play_until(saved)
                drill.save()
                if killed == INSIDE:
                    model.limit = SLOW_COMMAND
                    time.sleep(SLOW_S / 3)
                    drill.save()
                else:
                    play_until(killed)
        while model.waiting:
            time.sleep(0.1)
        for kept in model.earliest.values() if restored else ():
            yield "continued" if kept >= restored else "went back" if kept > 1 else "started over"
        restored = saved


CASES = [(Drill, "loop", "gvisor"), (Drill, "program", "container")]
if IS_FULL:  # Otherwise test_harbor.py covers Harbor.
    CASES += [
        (Drill, "program", "gvisor"),
        (Drill, "reexecuting-loop", "container"),
        (Drill, "loop", "container"),
        (HarborDrill, "terminus-2", "gvisor"),
        (HarborDrill, "terminus-2", "container"),
        (HarborDrill, "mini-swe-agent", "gvisor"),
        (HarborDrill, "mini-swe-agent", "container"),
    ]


@pytest.mark.parametrize(("kind", "agent", "sandbox"), CASES)
def test_killed_tasks_earn_their_rewards(tmp_path, record_property, kind, agent, sandbox):
    counts, wrong = Counter(), {}
    with served(model := SolvingModel()) as url:
        for first in range(0, len(NAMES), TASKS_PER_JOB):
            names = NAMES[first : first + TASKS_PER_JOB]
            drill = kind(tmp_path / str(first), names, agent, sandbox, f"{url}/v1")
            counts.update(kill_and_finish(drill, model))
            wrong |= drill.wrong()
            print(names, counts, wrong, drill.log())
    outcomes = (counts[name] for name in ("continued", "went back", "started over"))
    record_property("drill", (sandbox, agent, len(NAMES), *outcomes, len(wrong)))
    assert not wrong
    assert counts.total() == len(NAMES) * len(drill.kills)
    assert counts["continued"] >= (0.95 * counts.total() if sandbox == "gvisor" else 1)
