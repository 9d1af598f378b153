"""`quiesce plan`: how often to save, and whether it is worth it."""

from __future__ import annotations

import asyncio
import json
import math
import random
import re
import statistics
from typing import Any

import pytest
from attrs import evolve

from quiesce import Config, Engine, MemoryStore
from quiesce.checks import virtual_time
from quiesce.cli import main
from quiesce.engine import planning
from quiesce.engine.planning import (
    Workload,
    best_interval_s,
    mean_pause_delay_s,
    prompts_start_over,
    siblings_are_kept,
    turns_are_kept,
)
from quiesce.local import LocalRollouts, play, recorded

JOB = Workload(turn_s=30, turns=40, mtbf_s=8 * 3600)


def planned(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main(["plan", *arguments]) == 0
    return capsys.readouterr().out


def test_the_recommended_interval_beats_much_shorter_and_longer_ones() -> None:
    best_s = best_interval_s(JOB)
    best = turns_are_kept(JOB, best_s).lost
    others = [turns_are_kept(JOB, best_s * factor).lost for factor in (0.1, 0.3, 3, 10)]
    assert best < min(others)


def test_strategies_that_save_more_state_redo_less_work() -> None:
    kept = turns_are_kept(JOB, 30)
    assert kept.redone_s < siblings_are_kept(JOB).redone_s < prompts_start_over(JOB).redone_s


def test_with_continuous_snapshots_only_the_turn_in_flight_is_redone() -> None:
    """A crash is more likely to hit a long turn, so more than half of a turn is redone."""
    redone_s = turns_are_kept(evolve(JOB, siblings=1), 1e-6).redone_s
    half_s = JOB.turn_s / 2 * math.exp(0.25)
    assert redone_s == pytest.approx(half_s, rel=0.2)


def test_a_pause_delays_only_rollouts_whose_response_arrives_before_it_ends() -> None:
    short, long = (mean_pause_delay_s(evolve(JOB, pause_s=pause_s)) for pause_s in (0.5, 600))
    assert short == pytest.approx(0.5**2 / JOB.turn_s / 2, rel=0.05)
    assert long == pytest.approx(600 - JOB.turn_s / 2 * math.exp(0.25), rel=0.01)


def test_the_command_prints_the_interval_and_lists_it_among_the_strategies(
    capsys: pytest.CaptureFixture[str],
) -> None:
    given = ("--calls", "30", "--turns", "40", "--mtbf", "8h", "--drain", "none")
    facts: dict[str, Any] = json.loads(planned(capsys, *given, "--json"))
    assert facts["snapshot_attempt_interval_s"] == 15
    assert "quiesce, every 15 s" in facts["ways"]


def test_the_advice_is_for_the_default_drain_and_names_the_alternative(
    capsys: pytest.CaptureFixture[str],
) -> None:
    given = ("--calls=30", "--turns=4", "--mtbf=8h")
    facts = json.loads(planned(capsys, *given, "--json"))
    assert facts["drain"] == Config().drain
    advised = facts["ways"][f"quiesce, every {facts['snapshot_attempt_interval_s']} s"]
    assert advised["pause_s"] > 30
    assert facts["ways"]['drain="none", every 15 s']["lost"] < advised["lost"] / 10
    assert 'drain="calls"' in planned(capsys, *given)
    measured = json.loads(planned(capsys, *given, "--pause=500ms", "--json"))
    assert (measured["snapshot_attempt_interval_s"], "drain" in measured) == (15, False)


def test_the_estimated_drain_is_that_of_an_engine_that_waits_for_calls() -> None:
    draw, rollouts = random.Random(0), LocalRollouts()

    async def loop() -> None:
        while True:
            await recorded(0, lambda: asyncio.sleep(30 * planning.lognormal_factor(draw)))

    async def measured_s() -> float:
        engine, pauses_s = Engine(Config(), MemoryStore(), [rollouts]), []
        playing = [asyncio.create_task(play(rollouts, "g", n, loop)) for n in range(16)]
        for _ in range(40):
            await asyncio.sleep(150)
            async with engine.paused("weights") as pause:
                pass
            pauses_s.append(pause.outcome.pause_s)
        for task in playing:
            task.cancel()
        await engine.close()
        return statistics.mean(pauses_s)

    assert virtual_time.run(measured_s()) == pytest.approx(planning.drain_s(30, 16), rel=0.15)


def test_a_crash_loses_half_an_interval_even_if_rollouts_are_shorter() -> None:
    short = evolve(JOB, turns=2)
    assert turns_are_kept(short, 3600).redone_s == pytest.approx(1800, rel=0.1)


def test_plan_reports_when_pauses_cost_more_than_crashes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    said = planned(capsys, "--calls", "5", "--turns", "10", "--mtbf", "24h")
    assert re.match(r"snapshot_attempt_interval_s = \d+ .* pauses cost more than crashes\n", said)


@pytest.mark.parametrize(
    "wrong", ["0", "-3", "soon", "8x", "1.2.3", "nan", "1e300", "1e-300", "0s"]
)
def test_an_invalid_duration_is_rejected(wrong: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["plan", f"--calls={wrong}", "--turns=4", "--mtbf=8h"])
    assert wrong in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--mtbf 8", "did you mean --mtbf 8h?"),
        ("--mtbf 0.5", "did you mean --mtbf 0.5h?"),
        ("--mtbf 168", "did you mean --mtbf 168h?"),
        ("--mtbf 8s", "no snapshot interval helps a job that crashes every 8 s"),
        ("--mtbf 8h --calls 30h", "check the units"),
        ("--mtbf 1M", "argument --mtbf: '1M' is not a positive duration"),
        ("--mtbf 8h --turns 1000000", "--turns counts the turns of one rollout"),
    ],
)
def test_an_implausible_job_is_rejected_with_a_hint(
    options: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["plan", "--calls=30", "--turns=4", *options.split()]) == 2
    out, err = capsys.readouterr()
    assert not out
    assert message in err


@pytest.mark.parametrize(
    "options",
    ["--mtbf 28800", "--pause 1ms", "--pause 500", "--mtbf 1min", "--mtbf 999w --pause 1h"],
)
def test_config_accepts_the_interval_and_no_loss_exceeds_100_percent(
    options: str, capsys: pytest.CaptureFixture[str]
) -> None:
    given = f"--calls 30 --turns 4 --siblings 2 --mtbf 8h --json {options}"
    facts = json.loads(planned(capsys, *given.split()))
    assert all(0 < cost["lost"] <= 1 for cost in facts.pop("ways").values())
    assert Config.from_mapping(facts).snapshot_attempt_interval_s


def test_a_pause_that_may_be_milliseconds_gets_a_note(capsys: pytest.CaptureFixture[str]) -> None:
    out = planned(capsys, "--calls=30", "--turns=4", "--mtbf=8h", "--pause=500")
    assert "for milliseconds, write 500ms" in out
    assert "every 5 s" not in out


def test_fewer_groups_give_about_the_same_estimate(monkeypatch: pytest.MonkeyPatch) -> None:
    full = siblings_are_kept(JOB).lost
    monkeypatch.setattr(planning, "_FLEET_TURNS", 10 * JOB.turns * JOB.siblings)
    assert 0 < abs(siblings_are_kept(JOB).lost / full - 1) < 0.15


def test_a_job_with_its_log_redoes_only_the_turn_in_flight(
    capsys: pytest.CaptureFixture[str],
) -> None:
    given = ("--for", "job", "--calls", "30", "--turns", "40", "--mtbf", "8h", "--json")
    facts = json.loads(planned(capsys, *given))
    assert (facts["snapshot_attempt_interval_s"], facts["drain"]) == ("auto", "none")
    logged, saved = (facts["ways"][f"Job, {way}"] for way in ("with its log", "saving every 1 s"))
    assert logged["redone_s"] < saved["redone_s"] < JOB.turn_s
    assert logged["lost"] < saved["lost"] < 0.01
