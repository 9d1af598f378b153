"""CI gives every suite its turn, keeps to its budget, and reports every failure."""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.ci import rounds, runner
from tests.ci.runner import Outcome, Result
from tests.ci.steps import RELEASE, REQUIRED, SLOW, STEPS, Step, plan
from tests.fresh import REPOSITORY

HOUR_S = 3600
SLOW_NAMES = {step.name for step in STEPS if step.tier is SLOW}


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


@pytest.mark.parametrize("slowdown", [1, 1.5, 2, 4])
def test_a_busy_machine_runs_fewer_steps_and_starves_no_slow_suite(monkeypatch, slowdown) -> None:
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)

    def run(step: Step, deadline: float) -> Result:
        clock.now = min(deadline, clock.now + slowdown * step.estimate_s)
        return Result(step, Outcome.PASSED if clock.now < deadline else Outcome.CUT_OFF)

    monkeypatch.setattr(runner, "time", clock)
    monkeypatch.setattr(runner, "run", run)
    passed = []
    for number in range(len(SLOW_NAMES)):
        clock.now = 0
        results = runner.run_all(plan(STEPS, number), runner.BUDGET_S)
        assert len(results) == sum(step.tier is not RELEASE for step in STEPS)
        assert runner.report(results, "7") == 0
        if slowdown == 1:
            assert clock.now <= runner.BUDGET_S
        passed.append({one.step.name for one in results if one.outcome is Outcome.PASSED})
    assert set.intersection(*passed) >= {step.name for step in STEPS if step.tier is REQUIRED}
    assert set.union(*passed) >= SLOW_NAMES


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


def test_an_unknown_step_is_refused_before_anything_runs(shell) -> None:
    done = shell("python -m tests.ci.runner check tset")
    assert (done.returncode, done.stdout) == (2, "")
    assert "tset" in done.stderr
