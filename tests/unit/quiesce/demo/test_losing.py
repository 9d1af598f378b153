"""`quiesce demo --lose`: its options, its output and its additional audit checks."""

from __future__ import annotations

from typing import Any

import pytest

from quiesce.demo.events import Effect, Progress
from quiesce.demo.options import Options
from quiesce.demo.supervisor import LossStory, start_overs


def test_lose_replaces_the_default_crashes() -> None:
    assert (Options().crashes, Options().losses) == (2, ())
    assert (Options(lose="policy").crashes, Options(lose="policy").losses) == (0, ("policy",))
    assert Options(lose="all").losses == ("agent", "resource", "policy")


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"lose": "trainer"}, "--lose must be agent, resource, policy or all"),
        ({"env": "programs"}, "--lose works only with --env frozenlake"),
        ({"crashes": 1}, "leave out --crashes"),
        ({"rewind": True}, "leave out .*--rewind"),
        ({"restore_onto": "2x2"}, "leave out .*--restore-onto"),
    ],
)
def test_invalid_or_incompatible_lose_options_are_rejected(
    given: dict[str, Any], said: str
) -> None:
    with pytest.raises(ValueError, match=said):
        Options(**{"lose": "agent", **given})


@pytest.mark.parametrize(
    ("replicas", "said"), [([], "starts at its address"), (["tools/1"], "goes to tools/1")]
)
def test_the_story_names_the_server_that_takes_over(replicas: list[str], said: str) -> None:
    progress = Progress()
    event = {"event": "process", "process": "tools/0", "did": "killed", "kind": "resource"}
    progress.apply(event)
    kill, after = LossStory(Options(lose="all"), progress).tell(event | {"replicas": replicas})
    assert kill.startswith("Loss 1 of 3: SIGKILL to the resource server 'tools/0'")
    assert said in after


def test_a_rollout_that_started_over_fails_the_audit() -> None:
    seed: dict[str, Any] = {"kind": "seed", "request": "", "turn": 0, "parent": "", "token": ""}
    recovered = Effect(rollout="p0_g0", run="1.1", lineage="0", **seed)
    anew = Effect(rollout="p0_g1", run="1.1", lineage="1", **seed)
    assert start_overs([recovered, anew]) == [
        "rollout p0_g1 started over because a server was lost"
    ]
