"""Every account of a kill prints the same record, which equals what the model server counted."""

import json
import os
import re
import shutil
import signal
from collections import Counter

import pytest

from tests.crashes.saved_job import run_cli
from tests.jobs.model import wait_until
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python, saved_turns
from tests.unit.quiesce.cli.support import KEY, Page, unpacked

AGENTS = "tests.jobs.interrupted_agents"
ACCOUNT = re.compile(
    r"(\d+) finished and (\d+) unfinished rollouts?: (\d+) turns? kept, (\d+) call"
)
# The turn whose reply each rollout waits for at the kill. The others have finished or sleep.
HELD = {"half/1": 2, "early/0": 0, "early/1": 1, "late/0": 2, "late/1": 2}
NAMES = ("half", "early", "late", "sleeps")


class Interrupted(Folder):
    """A run or a job whose first task has its results before the others are killed."""

    def __init__(self, path, model, kind, names=NAMES):
        super().__init__(path, model)
        first, *others = ({"name": name, "url": model.url} for name in ("first", *names))
        self.write([first, *others])
        (path / "steps.json").write_text(json.dumps([[first], others]))
        self.kind = kind

    def start(self, **env):
        env = {"SEARCH_API_KEY": KEY, **env}
        if self.kind == "run":
            return super().start("-n", 2, agent=("--agent", f"{AGENTS}:agent"), env=env)
        return python("-m", AGENTS, self.model.url, cwd=self.path, env=env)

    def kill(self, held, turns, number=signal.SIGKILL, finished=0):
        """Kill it once these calls are in flight, and return what it has logged."""
        self.model.holds = lambda prompt, turn: held.get(prompt) == turn
        with self.start(FIRST_START="yes") as process:
            wait_until(
                lambda: (
                    process.poll() is not None
                    or (len(self.model.held) == len(held) and self._has_saved(turns, finished))
                )
            )
            assert process.poll() is None, finish(process)
            os.killpg(process.pid, number)
            log = finish(process)[2]
        wait_until(lambda: not self.model.held)
        self.model.release()
        return log

    def _has_saved(self, turns, finished):
        has_first = self.kind == "job" or (self.out / "results.jsonl").read_text().count("\n") == 2
        if not has_first or sorted(saved_turns(self.out)) != turns:
            return False
        return [it["state"] for it in self.rollouts().values()].count("sealed") == finished

    def complete(self, **env):
        code, out, err = self.run(**env)
        assert code in (0, 3), err
        return out, err

    def printed(self, command, *more):
        code, text = run_cli([command, str(self.out), *map(str, more)])
        assert code == 0, text
        return text

    def rollouts(self):
        """Return the JSON of each rollout, by its first message."""
        listed = [it for it in json.loads(self.printed("rollouts", "--json")) if it["task"]]
        return {f"{it['task']['name']}/{it['task']['generation']}": it for it in listed}

    def later_accounts(self):
        """Return the figures of each restart in `status`, `rollouts` and the report."""
        page = self.path / "report.html"
        texts = [self.printed("status"), self.printed("rollouts")]
        texts += [self.printed("report", "--out", page), re.sub("<.*?>", " ", page.read_text())]
        return list(map(accounts_in, texts))

    def repeats(self):
        """Count, by rollout, the requests that the model has got for a turn that it had had."""
        turns = Counter(
            (body["messages"][0]["content"], len(body["messages"]))
            for _, _, body in self.model.requests
        )
        repeats = Counter()
        for (name, _), count in turns.items():
            repeats[name] += count - 1
        return +repeats


def other_losses(folder):
    """Return what `status` and the report say about lost work, apart from restarts."""
    page = folder.path / "report.html"
    folder.printed("report", "--out", page)
    text = f"{folder.printed('status')}\n{Page(page).text}"
    return re.findall(r"\w+ redone: .*|start overs: .*|\d+ (?:turn|start-over)s? \(.*", text)


def accounts_in(text):
    return [tuple(map(int, figures)) for figures in ACCOUNT.findall(text)]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("kind", ["job", "run"])
def test_all_accounts_of_a_kill_equal_the_count_of_the_model_server(tmp_path, model, kind, number):
    folder = Interrupted(tmp_path, model, kind)
    folder.kill(HELD, [0, 1, 1, 1, 2, 2, 2], number, finished=1)
    answered = Counter(name for name, _ in model.calls if name.split("/")[0] in NAMES)
    assert accounts_in(folder.printed("status")) == []
    out, log = folder.complete()

    repeats = folder.repeats()
    repeats.pop("exam/0", None)  # The trainer calls `evaluate` again, which no restart has lost.
    assert repeats == dict.fromkeys(HELD, 1)
    expected = [(1, 7, answered.total(), repeats.total())]
    assert [accounts_in(log), *folder.later_accounts()] == [expected] * 5
    records = {
        name: (record["turns_kept"], record["calls_repeated"], record["reason"])
        for name, rollout in folder.rollouts().items()
        for record in rollout["restarts"]
    }
    assert records == {name: (answered[name], repeats[name], "") for name in answered | repeats}
    assert "2 turns kept, 1 call repeated" in folder.printed("rollout", "p3_g0")
    [totals] = json.loads(folder.printed("status", "--json"))["restarts"]
    if kind == "run":
        assert accounts_in(out) == expected
        assert json.loads((folder.out / "summary.json").read_text())["restarts"] == [totals]
    else:
        assert "Of the repeated calls: 5 in step 2." in Page(tmp_path / "report.html").text


def test_each_restart_counts_only_its_own_calls(tmp_path, model):
    folder = Interrupted(tmp_path, model, "run", ["late"])
    folder.kill({"late/0": 1, "late/1": 1}, [1, 1])
    second = folder.kill({"late/0": 1, "late/1": 2}, [1, 2])
    with (folder.out / "restarts.jsonl").open("a") as file:
        file.write('{"incarnation": 2, "at')
    out, third = folder.complete()
    expected = [(0, 2, 2, 2), (0, 2, 3, 2)]
    assert [accounts_in(second + third), accounts_in(out), *folder.later_accounts()] == [
        expected
    ] * 6
    assert folder.repeats() == {"late/0": 2, "late/1": 2}
    assert accounts_in(folder.complete()[0]) == expected  # A start without work adds none.


def test_turns_that_the_agent_no_longer_asks_for_count_as_repeated(tmp_path, model):
    folder = Interrupted(tmp_path, model, "job", ["late"])
    folder.kill({"late/0": 2, "late/1": 2}, [2, 2])
    folder.complete(PROMPT="Another prompt")
    assert (folder.repeats()["late/0"], folder.repeats()["late/1"]) == (2, 2)
    assert folder.later_accounts() == [[(0, 2, 2, 4)]] * 4
    [record] = folder.rollouts()["late/0"]["restarts"]
    assert "other requests" in record["reason"]
    assert record["reason"] in folder.printed("rollout", record["id"])
    assert other_losses(folder) == []


def test_rollouts_that_start_over_say_why(tmp_path, model):
    folder = Interrupted(tmp_path, model, "job", ["half"])
    folder.kill({"half/1": 2}, [2], finished=1)
    _, log = folder.complete(OPTIONS=json.dumps({"sampling": {"temperature": 0.5}}))
    assert (folder.repeats()["half/0"], folder.repeats()["half/1"]) == (3, 3)
    assert [accounts_in(log), *folder.later_accounts()] == [[(1, 1, 0, 6)]] * 5
    assert "p1_g0 (after a restart): sampling has changed" in folder.printed("rollouts")
    assert other_losses(folder) == []


def test_a_start_over_for_a_changed_agent_is_printed_once(tmp_path, model):
    folder = Interrupted(tmp_path, model, "job", ["half"])
    folder.kill({"half/1": 2}, [2], finished=1)
    folder.complete(PROMPT="Another prompt")
    assert folder.later_accounts() == [[(1, 1, 2, 4)]] * 4
    assert other_losses(folder) == []


def test_a_restart_works_without_its_record(tmp_path, model):
    folder = Interrupted(tmp_path, model, "run", ["late"])
    folder.kill({"late/0": 1, "late/1": 1}, [1, 1])
    (folder.out / "restarts.jsonl").mkdir()
    _, log = folder.complete()
    assert accounts_in(log) == [(0, 2, 2, 2)]
    assert "Could not write" in log
    shutil.rmtree(folder.out / "restarts.jsonl")
    assert folder.later_accounts() == [[]] * 4


def test_a_job_lists_steps_and_weights_and_its_evaluations_apart(tmp_path, model):
    folder = Interrupted(tmp_path, model, "job", ["half"])

    def places():
        rollouts = folder.rollouts().items()
        return {name: (it["step"], it["evaluation"], it["versions"]) for name, it in rollouts}

    expected = {
        **dict.fromkeys(("first/0", "first/1"), (1, False, [0])),
        **dict.fromkeys(("half/0", "half/1"), (2, False, [1])),
        "exam/0": (1, True, [1]),
    }
    folder.kill({"half/1": 2}, [2], finished=1)
    assert places() == expected
    assert "after a crash" not in folder.printed("status")  # That count may be 30 s old.
    folder.complete()
    assert places() == expected
    training, evaluations = folder.printed("rollouts").split("\n\n")
    assert training.splitlines()[-1].split()[:6] == ["p1_g1", "2", "1", "3", "2", "1"]
    assert "exam" in evaluations
    assert "exam" not in training
    assert "dropped" not in evaluations
    means = re.findall(r"mean reward (\S+)", evaluations)
    assert means == ["1", "100"]
    assert re.search(r"step +2\n +weights +1\n", folder.printed("rollout", "p1_g1"))


@pytest.mark.parametrize("kind", ["job", "run"])
def test_a_traceback_is_kept_without_keys(tmp_path, model, kind):
    folder = Interrupted(tmp_path, model, kind, ["raises"])
    out, log = folder.complete()
    shown = folder.printed("rollout", "p1_g0")
    assert re.search(r'interrupted_agents\.py", line \d+, in parse\n +return \{"service": ', shown)
    assert "in agent" in folder.rollouts()["raises/0"]["traceback"]
    page = tmp_path / "report.html"
    folder.printed("report", "--out", page)
    assert re.search(r"at jobs/interrupted_agents\.py:\d+ in parse", Page(page).text)
    archived = [file.read_text() for file in (folder.out / "rollouts").iterdir()]
    everything = f"{out}{log}{shown}{archived}{page.read_text()}{unpacked(page)}"
    assert not re.search(f"{KEY}|hunter2", everything)
