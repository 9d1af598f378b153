"""Placement of a rollout's state on the replicas of a service (R10)."""

from __future__ import annotations

from collections import Counter

import pytest

from quiesce.participants.gym.client import topology
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import home, narrow_stage
from tests.gym_support import control, entry
from tests.scripted_gym import TOKEN

ROLLOUTS = [f"p{group}_g{member}" for group in range(250) for member in range(4)]
THREE = ("tools/0", "tools/1", "tools/2")


def test_a_rollouts_home_does_not_depend_on_the_order_of_the_replicas() -> None:
    for name in ROLLOUTS:
        assert home(name, THREE) == home(name, reversed(THREE))
    # Placement must never change: an agent server and a tool server may run different releases.
    assert "".join(home(name, THREE)[-1] for name in ROLLOUTS[:4]) == "1020"


def test_rollouts_are_spread_evenly_and_only_those_of_a_removed_replica_move() -> None:
    ten = [f"tools/{n}" for n in range(10)]
    before = {name: home(name, ten) for name in ROLLOUTS}
    counts = Counter(before.values())
    assert len(counts) == 10
    assert max(counts.values()) < 1.4 * len(ROLLOUTS) / 10
    after = {name: home(name, ten[:-1]) for name in ROLLOUTS}
    moved = [name for name in ROLLOUTS if before[name] != after[name]]
    assert {before[name] for name in moved} == {ten[-1]}, "only those whose home is gone"


def test_a_server_reads_its_own_files_or_all_of_its_service_if_replicas_changed() -> None:
    files = {name: entry(f"gym/resource/{name}/sessions.jsonl") for name in ("tools/0", "tools/1")}
    other = entry("gym/agent/agent/0/finished.jsonl")
    saved = (*files.values(), other)
    whole = tuple(files.values())
    stage = wire.Stage(**control(), snapshot="snapshot_1", files=saved)

    def read(kind: str, server: str, *servers: str) -> tuple[object, object]:
        own = narrow_stage(kind, server, servers, stage)
        return own.files, own.among

    assert read("resource", "tools/1", "tools/0", "tools/1") == ((files["tools/1"],), ())
    assert read("resource", "tools/1", *THREE) == (whole, THREE)
    assert read("resource", "tools", "tools", "agent/0") == (whole, ("tools",))
    assert read("agent", "agent/0", "agent/0") == ((other,), ())
    assert read("policy", "policy", "policy") == ((), ())


@pytest.mark.parametrize(
    ("servers", "why"),
    [
        ([("resource", "tools"), ("resource", "tools/1")], "'tools/...'"),
        ([("resource", "x/0"), ("policy", "x/1")], "'x' are servers of several kinds"),
        ([("resource", "tools/0/1")], "a replica is called <service>/<replica>"),
        ([("resource", "tools/")], "cannot be a folder"),
    ],
)
def test_invalid_server_names_are_refused_by_the_constructor(
    servers: list[tuple[wire.Kind, str]], why: str
) -> None:
    with pytest.raises(ValueError, match=why):
        GymCoordinator([GymServer(kind, name, "http://x") for kind, name in servers], TOKEN)


# -- do servers fit together? ----------------------------------------------------------------------


def said(kind: wire.Kind, name: str, **changes: object) -> wire.Capabilities:
    usual = {"mode": "export", "isolation": "per_session", "num_workers": 1}
    more = {"phase": "open", "instance": "one", "live_runs": 0}
    return wire.Capabilities(wire.SCHEMA_VERSION, kind, name, **usual | more | changes)  # type: ignore[arg-type]


def problems(*found: wire.Capabilities) -> list[str]:
    listed = {
        capabilities.name: GymServer(capabilities.kind, capabilities.name, "http://x")
        for capabilities in found
    }
    return topology.problems(listed, {capabilities.name: capabilities for capabilities in found})


def test_replicas_must_have_the_same_capabilities() -> None:
    policy, tools = said("policy", "policy"), said("resource", "tools/0")
    assert problems(policy, tools, said("resource", "tools/1")) == []
    (problem,) = problems(policy, tools, said("resource", "tools/1", isolation="shared"))
    assert problem.startswith("tools/1 ({")
    assert "differs from tools/0" in problem


@pytest.mark.parametrize(
    ("calls", "words"),
    [
        (("policy/0", "policy/1", "tools"), ""),
        # The trainer does not list the judge, so none of its state is saved.
        (("policy/0", "policy/1", "judge/0", "judge/1"), ""),
        (
            ("policy/0", "policy/2"),
            "agent calls policy/0, policy/2, but the trainer lists policy/0, policy/1",
        ),
        (("policy", "tools"), "agent calls policy, but the trainer lists policy/0, policy/1"),
        (("model",), "agent calls none of the policy servers"),
    ],
)
def test_an_agent_server_must_call_the_replicas_that_the_trainer_lists(
    calls: tuple[str, ...], words: str
) -> None:
    others = (said("policy", "policy/0"), said("policy", "policy/1"), said("resource", "tools/0"))
    found = problems(*others, said("agent", "agent", calls=calls))
    assert [words in problem for problem in found] == [True] * bool(words)


def test_an_agent_may_call_a_single_policy_server_by_another_name() -> None:
    assert problems(said("policy", "p0"), said("agent", "a", calls=("policy", "tools"))) == []
