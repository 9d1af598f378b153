"""CI chooses suites by changed paths, keeps to its budget, and reports every failure."""

from __future__ import annotations

import fnmatch
import math
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.ci import changes, rounds, runner
from tests.ci.runner import Outcome, Result
from tests.ci.steps import PROMISED, PROMISED_S, RELEASE, REQUIRED, SLOW, STEPS, Step, covered, plan
from tests.fresh import REPOSITORY
from tests.mutants.safeguards import SAFEGUARDS

HOUR_S = 3600
SLOW_NAMES = {step.name for step in STEPS if step.tier is SLOW}
SANDBOX_SUITES = {"test-terminal", "test-docker", "test-programs"}


def commits(count: int, hour: int) -> list[int]:
    return [hour * HOUR_S + 60 * minute for minute in range(count)]


def test_fixes_stay_in_the_round_of_the_failure_even_on_the_next_day() -> None:
    failed = commits(30, hour=0) + commits(30, hour=23)
    fixed = failed + commits(5, hour=25) + commits(7, hour=34)
    assert len(rounds.starts(failed)) == 2
    assert rounds.starts(fixed) == rounds.starts(failed)


def test_a_change_with_pauses_advances_by_one_round() -> None:
    history = [time for hour in (0, 5, 6, 7) for time in commits(20, hour)]
    assert len(rounds.starts(history)) == 2


def test_rounds_advance_while_all_changes_are_small() -> None:
    assert len(rounds.starts(range(0, 10 * 24 * HOUR_S, HOUR_S))) == 5


@pytest.mark.parametrize("count", [1, 3, 12, 19, 30])
def test_each_of_n_slow_suites_has_a_turn_in_n_rounds(count: int) -> None:
    steps = [Step(str(number), SLOW, 1) for number in range(count)]
    assert len({plan(steps, number)[0] for number in range(7, 7 + count)}) == count


def test_every_suite_of_the_makefile_is_a_step() -> None:
    rules = re.findall(r"(?m)^([a-z][a-z0-9 -]*):", (REPOSITORY / "Makefile").read_text())
    targets = set(" ".join(rules).split())
    names = {step.name for step in STEPS}
    assert names <= targets
    assert {name for name in targets - names if "test-" in name} == {"test-all", "test-security"}


@pytest.fixture(scope="module")
def files() -> list[str]:
    return changes.tracked_files() or pytest.skip("needs a git checkout")


def promised(steps: list[Step]) -> set[str]:
    return {step.name for step in steps if step.tier is PROMISED}


def test_every_slow_suite_has_patterns_and_each_matches_a_file(files) -> None:
    assert {step.name for step in STEPS if step.paths} == SLOW_NAMES
    patterns = {pattern for step in STEPS for pattern in step.paths.split()}
    assert [pattern for pattern in patterns if not fnmatch.filter(files, pattern)] == []


def test_every_file_with_a_safeguard_chooses_the_mutants() -> None:
    (mutants,) = (step for step in STEPS if step.name == "mutants")
    guarded = {row.file for row in SAFEGUARDS}
    assert covered(mutants, guarded) == guarded


def test_the_promised_suites_fit_into_the_budget() -> None:
    required_s = sum(step.estimate_s for step in STEPS if step.tier is REQUIRED)
    assert required_s + PROMISED_S <= runner.BUDGET_S
    assert max(step.estimate_s for step in STEPS if step.tier is SLOW) <= PROMISED_S


def test_a_change_to_any_sandbox_file_is_promised_a_sandbox_suite(files) -> None:
    """That also holds right after a change to every file, which may still count as recent."""
    source = [path for path in files if not path.startswith("tests/")]
    for number, path in enumerate(fnmatch.filter(files, "quiesce/sandboxes/*")):
        steps = plan(STEPS, number, [{path, "CHANGELOG.md"}, source], source)
        suites = {"test-nemo-gym", "test-nemo-gym-newest"} if "nemo" in path else SANDBOX_SUITES
        assert promised(steps) & suites, path


def test_each_changed_path_gets_its_most_specific_suite_before_any_gets_a_second() -> None:
    files = ["a/x", "a/y", "a/z", "b/1", "b/2", "b/3", "b/4", "c/1"]
    paths = {"other": "c/*", "all": "*", "b": "b/*", "a": "a/*", "x": "a/x"}
    steps = [Step(name, SLOW, 1, paths=patterns) for name, patterns in paths.items()]
    planned = plan(steps, 0, [{"a/x", "b/1"}], files)
    assert [step.name for step in planned] == ["x", "b", "a", "all", "other"]
    assert [step.chosen_by for step in planned] == ["a/x", "b/1", "a/x", "a/x", ""]
    assert promised(planned) == {"x", "b"}


@pytest.fixture
def play(monkeypatch):
    """Return a function that runs steps on a simulated clock, and gives results and seconds."""

    def play(steps: list[Step], slowdown: float) -> tuple[list[Result], float]:
        clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)

        def run(step: Step, deadline: float) -> Result:
            clock.now = min(deadline, clock.now + slowdown * step.estimate_s)
            return Result(step, Outcome.PASSED if clock.now < deadline else Outcome.CUT_OFF)

        monkeypatch.setattr(runner, "time", clock)
        monkeypatch.setattr(runner, "run", run)
        return runner.run_all(steps, runner.BUDGET_S), clock.now

    return play


@pytest.mark.parametrize("slowdown", [1, 1.4])
def test_a_busy_machine_runs_fewer_steps_and_starves_no_slow_suite(play, slowdown) -> None:
    passed = []
    for number in range(len(SLOW_NAMES)):
        results, took_s = play(plan(STEPS, number), slowdown)
        assert len(results) == sum(step.tier is not RELEASE for step in STEPS)
        assert runner.report(results, "7") == 0
        assert slowdown > 1 or took_s <= runner.BUDGET_S
        passed.append({one.step.name for one in results if one.outcome is Outcome.PASSED})
    assert set.intersection(*passed) >= {step.name for step in STEPS if step.tier is REQUIRED}
    assert set.union(*passed) >= SLOW_NAMES


@pytest.mark.parametrize(
    ("slowdown", "minutes", "code"), [(1, 40, 0), (1.5, 55, 0), (2.4, 70, 0), (100, 70, 1)]
)
def test_a_change_to_every_file_ends_in_time_and_names_what_did_not_fit(
    play, files, capsys, *, slowdown, minutes, code
) -> None:
    results, took_s = play(plan(STEPS, 0, [files], files), slowdown)
    assert took_s <= minutes * 60
    assert runner.report(results, "7") == code
    named = re.findall("have changed:\n.*.ci/run (.*)", capsys.readouterr().out)[0].split()
    passed = {one.step.name for one in results if one.outcome is Outcome.PASSED}
    assert set(named) == SLOW_NAMES - passed


def git(folder: Path, *arguments: str, minute: int = 0) -> None:
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.invalid", *arguments]
    env = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": f"{10**9 + 60 * minute} +0000"}
    subprocess.run(command, cwd=folder, env=env, check=True, capture_output=True)


def commit(folder: Path, path: str, minute: int) -> None:
    (folder / path).write_text(path)
    git(folder, "add", path)
    git(folder, "commit", "--message", path, minute=minute)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A fresh clone of a history with an old commit, an earlier change and the newest one."""
    git(tmp_path, "init", "origin")
    for path, minute in {"old": 0, "earlier": 5000, "first": 5060, "second": 5065}.items():
        commit(tmp_path / "origin", path, minute)
    git(tmp_path, "clone", "origin", "clone")
    return tmp_path / "clone"


def test_a_fresh_clone_counts_recent_commits_with_the_newest_batch_first(clone: Path) -> None:
    assert changes.batches(None, clone) == [{"first", "second"}, {"earlier"}]


def test_a_branch_counts_its_own_commits_and_its_uncommitted_files(clone: Path) -> None:
    commit(clone, "mine", 5070)
    git(clone, "mv", "old", "moved")
    (clone / "new").touch()
    assert changes.batches(None, clone) == [{"mine", "old", "moved", "new"}]


def test_a_given_base_replaces_the_guess(clone: Path) -> None:
    assert changes.batches("HEAD~", clone) == [{"second"}]
    assert changes.batches("HEAD", clone) == []


def test_a_tree_without_git_has_no_changes(tmp_path: Path) -> None:
    assert changes.batches(None, tmp_path) == []


@pytest.mark.parametrize(
    ("last_output_at", "overdue_at"), [(-math.inf, math.inf), (math.inf, -math.inf)]
)
def test_a_step_hangs_if_it_is_silent_or_overdue(last_output_at: float, overdue_at: float) -> None:
    tree = SimpleNamespace(poll=lambda: None, last_output_at=last_output_at)
    outcome = runner.wait(tree, math.inf, overdue_at)
    assert outcome is Outcome.HUNG
    assert runner.report([Result(STEPS[0], outcome)], "7") == 1


# The runner reaps all its children, so it gets its own process. Time is up once `late` exists.
DRIVER = """
import os, sys, types
from tests.ci import runner, processes, steps

runner.time = types.SimpleNamespace(monotonic=lambda: 2 * os.path.exists("late"))
processes.GRACE_S = 0 if "daemon" in sys.argv else 200
chosen = [steps.Step(name, steps.SLOW, 0, skips="") for name in sys.argv[1:]]
sys.exit(runner.report(runner.run_all(chosen, deadline=1), "7"))
"""
MAKEFILE = f"""
good:
\ttrue
bad worse:
\tfalse
daemon:
\tsetsid -f sh -c 'sleep 300 & echo $$! >pid; touch late; wait'; sleep 300
suite:
\t{sys.executable} -m pytest -p tests.failures -p tests.skips $(ARGS)
"""
SUITE = """
import pathlib, pytest, time

@pytest.mark.parametrize("case", ["it's $5, (a|b)", "fine"])
def test_case(case):
    assert case == "fine"

def test_long(request):
    request.addfinalizer(pathlib.Path("cleaned").touch)
    pathlib.Path("late").touch()
    time.sleep(300)
"""


@pytest.fixture
def shell(tmp_path: Path):
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / "driver.py").write_text(DRIVER)
    env = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(REPOSITORY),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    return lambda line: subprocess.run(
        line, shell=True, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
    )


def test_one_run_reports_every_failing_step(shell) -> None:
    done = shell("python driver.py bad good worse")
    assert done.returncode == 1
    assert re.findall("SAMPLE=7 .ci/run (.*)", done.stdout) == ["bad", "worse"]


def test_a_step_that_is_cut_off_counts_as_not_run_and_leaves_no_daemon(shell, tmp_path) -> None:
    done = shell("python driver.py daemon good")
    assert done.returncode == 0
    assert "SAMPLE=7 .ci/run daemon good" in done.stdout
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


def test_a_failure_before_the_cut_counts_and_its_command_repeats_it(shell, tmp_path) -> None:
    (tmp_path / "test_it.py").write_text(SUITE)
    done = shell("python driver.py suite")
    assert done.returncode == 1
    assert (tmp_path / "cleaned").exists()
    (command,) = re.findall("SAMPLE=7 make .*", done.stdout)
    assert " 1 failed in " in shell(command).stdout


@pytest.mark.parametrize(("mark", "code"), [("xfail(strict=True)", 0), ("skip", 1)])
def test_a_skip_fails_and_an_expected_failure_does_not(shell, tmp_path, mark, code) -> None:
    (tmp_path / "test_it.py").write_text(f"import pytest\n@pytest.mark.{mark}\ndef test(): 1 / 0")
    assert shell("python driver.py suite").returncode == code


def test_make_check_continues_after_a_failing_command(shell, tmp_path: Path) -> None:
    (tmp_path / "python").symlink_to("/bin/echo")  # The commands before this one do not exist.
    done = shell(f"make --silent -C '{REPOSITORY}' --old-file .venv/test check BIN={tmp_path}")
    assert done.returncode != 0
    assert "specs/generate.py --check" in done.stdout


@pytest.mark.parametrize("arguments", ["check tset", "--list --since tset"])
def test_an_unknown_step_or_commit_is_refused_before_anything_runs(shell, arguments) -> None:
    done = shell(f"python -m tests.ci.runner {arguments}")
    assert (done.returncode, done.stdout) == (2, "")
    assert "tset" in done.stderr
