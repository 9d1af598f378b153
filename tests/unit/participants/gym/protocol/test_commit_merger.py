"""Checking only the changed rollouts gives the same facts as checking all."""

import random
from unittest import mock

from quiesce.participants.gym.protocol import merge, wire

KINDS = ["running"] * 20 + ["finished", "gone"] * 4 + ["twice", "no_rows", "old_session", "lost"]


def reports_of(states):
    def having(*kinds):
        return {name: turn for name, (kind, turn) in states.items() if kind in kinds}

    def rows(turns):
        return {name: (f"{name}/call-{turn}",) for name, turn in turns.items()}

    def agent(running, finished):
        lines = (
            wire.Continuation(1, name, turn // 3, name, f"call-{turn}", {"tools": turn})
            for name, turn in running.items()
        )
        results = tuple(wire.ResultRef(name, 0, "") for name in finished)
        keys = rows(running | finished)
        return wire.Report("", continuations=tuple(lines), finished=results, rows=keys)

    lost = tuple(wire.Restart(name, wire.UNCERTAIN) for name in having("lost"))
    calls = rows(having("running", "old_session"))
    return {
        "agent/0": agent(having("running", "twice", "no_rows", "old_session"), having("finished")),
        "agent/1": agent(having("twice"), {}),
        "policy": wire.Report("", rows=calls, has_ledger=True),
        "tools": wire.Report("", revisions=having("running", "no_rows"), restarts=lost),
    }


def test_the_facts_equal_those_of_a_complete_check():
    rng = random.Random(0)
    merger = merge.CommitMerger()
    states = {}
    for _ in range(1000):
        for _ in range(rng.randrange(3)):
            states[f"p{rng.randrange(8)}_g0"] = rng.choice(KINDS), rng.randrange(1, 5)
        reports = reports_of(states)
        assert merger.facts(reports) == merge.commit_facts(reports)


def test_only_changed_rollouts_are_checked():
    merger = merge.CommitMerger()
    states = {f"p{number}_g0": ("running", 1) for number in range(100)}
    merger.facts(reports_of(states))
    with mock.patch.object(merge, "lost_calls", wraps=merge.lost_calls) as check:
        facts = merger.facts(reports_of(states | {"p7_g0": ("running", 2)}))
    assert list(check.call_args.args[0]["policy"].rows) == ["p7_g0"]
    assert facts["continuations"] == 100
