"""The audit of coding agents names each broken invariant, and reports figures for a good run."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from quiesce.demo.audit import Audit, Evidence, Finish
from quiesce.demo.events import Progress
from quiesce.demo.options import Options
from quiesce.demo.programs.env import (
    ModelCall,
    ProgramEvidence,
    ProgramStory,
    Resumed,
    audit,
    calls_redone,
)
from quiesce.demo.trainer import chained
from tests.unit.quiesce.demo.support import session


def calls(life: int, first: int, last: int) -> list[ModelCall]:
    return [ModelCall("p0_g0", life, turn) for turn in range(first, last + 1)]


# The rollout was saved after turn 3, killed after turn 5, and finished after turn 6.
LOST = session("p0_g0", 5, run="0.0")
AGAIN = session("p0_g0", 6, run="1.1", after=LOST[3])
COMMON = Evidence(
    drawn=("p0_g0",),
    finished=(Finish("p0_g0", 6, AGAIN[-1].token),),
    rows=("p0_g0",),
    trained={},
    effects=(*LOST, *AGAIN),
    folders=(),
)
GOOD = ProgramEvidence(
    crashes=1,
    calls=[*calls(0, 1, 5), *calls(1, 4, 7)],
    resumed=[Resumed("p0_g0", 1, calls=3, commands=3)],
    rewards={"p0_g0": 1.0},
    chained={"p0_g0": 7},
)


def test_turns_after_the_snapshot_count_as_a_cost_and_not_as_a_problem() -> None:
    audited = audit(COMMON, GOOD)
    assert (audited.problems, audited.calls_redone) == ((), {"p0_g0": [2]})


@pytest.mark.parametrize(
    ("broken", "said"),
    [
        ({"rewards": {"p0_g0": 0.0}}, "p0_g0: its tests fail"),
        ({"chained": {"p0_g0": 4}}, "4 of its 7 calls form one prefix chain"),
        ({"chained": {}}, "0 of its 7 calls form one prefix chain"),
        ({"calls": [*calls(0, 1, 5), *calls(1, 3, 7)]}, "saved call 3 went to the model again"),
        ({"folders": ["scratch/p0_g0"]}, "scratch/p0_g0 was left behind"),
        ({"processes": [77]}, "process 77 of a sandbox still runs"),
    ],
)
def test_each_broken_invariant_is_reported(broken: dict[str, Any], said: str) -> None:
    [problem] = audit(COMMON, evolve(GOOD, **broken)).problems
    assert said in problem


def test_a_lost_row_is_not_reported_as_failing_tests() -> None:
    lost = evolve(COMMON, rows=(), finished=(Finish("p0_g0", 0, ""),))
    problems = audit(lost, evolve(GOOD, rewards={"p0_g0": 0.0}, chained={})).problems
    assert "training row p0_g0 is missing" in problems[0]
    assert not [problem for problem in problems if "tests" in problem or "chain" in problem]


@pytest.mark.parametrize("recorded", [3, 0])
def test_a_command_that_ran_in_a_replay_is_found_though_no_file_shows_it(recorded: int) -> None:
    rerun = evolve(LOST[2], run="1.1", parent=LOST[3].token, token="undone")
    more = evolve(GOOD, resumed=[Resumed("p0_g0", 1, calls=3, commands=recorded)])
    assert audit(evolve(COMMON, effects=(*LOST, rerun, *AGAIN)), more).problems == (
        "rollout p0_g0: the command of saved turn 2 was applied 2 times",
    )


def test_the_command_of_a_saved_reply_may_run_after_the_restore() -> None:
    more = evolve(
        GOOD,
        calls=[*calls(0, 1, 5), *calls(1, 5, 7)],
        resumed=[Resumed("p0_g0", 1, calls=4, commands=3)],
    )
    assert audit(COMMON, more).problems == ()


def test_a_call_is_charged_to_the_kill_that_lost_it() -> None:
    made = [*calls(0, 1, 6), *calls(1, 4, 4), *calls(2, 4, 9)]
    assert calls_redone(["p0_g0", "p0_g1"], made, 2) == {"p0_g0": [3, 1], "p0_g1": [0, 0]}


@pytest.mark.parametrize(
    ("third", "length"), [([1, 2, 3, 4, 5], 3), ([1, 2, 9, 4, 5], 2), ([1, 2, 3, 9, 5], 2)]
)
def test_a_prefix_chain_ends_where_an_earlier_prompt_or_reply_is_altered(
    third: list[int], length: int
) -> None:
    row = {
        "prompt_token_ids": [1, 1, 2, 3, *third],
        "prompt_lengths": [1, 3, 5],
        "token_ids": [2, 4, 6],
        "choice_lengths": [1, 1, 1],
    }
    assert chained(row) == length


def test_the_story_has_one_example_for_each_restore_and_counts_all() -> None:
    progress = Progress(crashes=["everything"])
    story = ProgramStory(Options(env="programs"), progress)
    story.tell({"event": "restored", "snapshot": "s", "took_s": 1, "continued": 3})
    told = [
        story.tell({"event": "resumed", "rollout": f"p0_g{n}", "calls": kept, "commands": kept})
        for n, kept in enumerate([0, 5, 4])
    ]
    example = "  p0_g1 resumes after turn 5: 5 calls and 5 commands replayed, not run."
    assert told == [[], [example], []]
    *_, cost, names, kill = story.ending(Audit((), calls_redone={"p0_g0": [2], "p0_g1": [1]}))
    assert "cost 3 model calls. Starting over would have cost 12." in cost
    assert (names.split(), kill.split()) == (["p0_g0", "p0_g1"], ["kill", "1", "2", "1"])
