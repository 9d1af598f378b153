"""A snapshot restores onto a different number of servers, or is refused with the reason (R10)."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Restored, RestoreFailed, Saved, SnapshotRejected
from quiesce.participants.data_plane.plane import TRAIN
from tests.cluster import ROLLOUTS, TURNS, JobAttempt, Names, replicas
from tests.gym_world import until

HALF = len(ROLLOUTS) * TURNS // 2  # After this many model replies, every rollout is in flight.
ONE_OF_EACH: Names = {"agent": "agent", "policy": "policy", "tools": "resource"}


async def saved(root: Path, kinds: Names, **changes: Any) -> JobAttempt:
    """Save while every rollout is waiting for a reply, then stop only the trainer."""
    cluster = JobAttempt(root, kinds, answers=HALF, **changes)
    await cluster.engine.restore(if_none="start")
    await cluster.play()
    outcome = await cluster.engine.save()
    assert isinstance(outcome, Saved), outcome
    await cluster.engine.close()
    return cluster


def first_life(root: Path, kinds: Names, **changes: Any) -> list[str]:
    """Run and save a first attempt, stop everything, and return the tool effects it applied."""
    return asyncio.run(saved(root, kinds, **changes)).applied()


async def restored(cluster: JobAttempt, **choice: Any) -> Restored:
    try:
        found: Restored = await cluster.engine.restore(**choice)
        return found
    finally:
        await cluster.engine.close()


def must_have_continued(found: Restored) -> None:
    facts = found.facts["controller"]
    assert (sorted(facts["continued"]), facts["started_over"]) == (ROLLOUTS, {})


async def counts(cluster: JobAttempt) -> set[tuple[int, ...]]:
    """Return the distinct sequences of counts that the tool gave the rollouts.

    There is only one if every session was restored to the same moment as its rollout.
    """
    rows = await cluster.plane.get_rows(TRAIN, ROLLOUTS)
    histories = [json.loads(row["result"])["history"] for row in rows.values()]
    return {tuple(count for _, count in history) for history in histories}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (replicas(2, 3), replicas(1, 2)),
        (replicas(1, 2), replicas(2, 3)),
        (replicas(2, 1, policies=1), replicas(1, 1, policies=3)),
        (ONE_OF_EACH, replicas(3, 2, policies=2)),
        (replicas(3, 2, policies=2), ONE_OF_EACH),
    ],
)
@pytest.mark.sampled(2)
def test_every_rollout_continues_from_where_it_was_saved(
    tmp_path: Path, before: Names, after: Names
) -> None:
    applied = first_life(tmp_path, before)

    async def second_life() -> None:
        cluster = JobAttempt(tmp_path, after)
        must_have_continued(await cluster.engine.restore())
        assert all(
            server.live_runs() or server.kind == "agent" for server in cluster.servers.values()
        )
        await cluster.play()
        assert Counter(applied + cluster.applied()) == dict.fromkeys(ROLLOUTS, TURNS)
        await cluster.engine.close()

    asyncio.run(second_life())


def test_a_restart_only_service_may_be_restored_as_one_with_a_codec(tmp_path: Path) -> None:
    first_life(tmp_path, ONE_OF_EACH, tools={"codec": None, "mode": "restart_only"})

    async def second_life() -> None:
        cluster = JobAttempt(tmp_path, ONE_OF_EACH)
        assert (await cluster.engine.restore()).facts["controller"]["started_over"]
        await cluster.play()
        assert Counter(cluster.applied()) == dict.fromkeys(ROLLOUTS, TURNS)
        await cluster.engine.close()

    asyncio.run(second_life())


def test_a_surviving_server_gets_its_share_of_the_sessions(tmp_path: Path) -> None:
    """Its sessions are replaced, and it refuses the old agent servers, which are still running."""

    async def main() -> None:
        old = await saved(tmp_path, replicas(2, 1))
        tools = {"tools/0": old.servers["tools/0"]}
        cluster = JobAttempt(tmp_path, replicas(1, 3), lives_on=tools)
        must_have_continued(await cluster.engine.restore())
        assert 0 < tools["tools/0"].live_runs() < len(ROLLOUTS)
        old.unblocked.set()
        await until(lambda: not any(old.servers[name].live_runs() for name in old.agents))
        await cluster.play()
        assert Counter(old.applied() + cluster.applied()) == dict.fromkeys(ROLLOUTS, TURNS)
        await cluster.engine.close()

    asyncio.run(main())


def test_going_back_to_an_older_snapshot_works_across_topologies(tmp_path: Path) -> None:
    """The job is saved on two agent servers and three tool servers, and continues on one and two.
    It then goes back to the first snapshot on three and one.
    """
    first_life(tmp_path, replicas(2, 3))
    (first,) = (path.name for path in tmp_path.glob("snapshot_*"))

    async def second_life() -> None:
        cluster = JobAttempt(tmp_path, replicas(1, 2), answers=len(ROLLOUTS) // 2)
        await cluster.engine.restore()
        await cluster.play()
        assert isinstance(await cluster.engine.save(), Saved)
        await cluster.engine.close()

    async def third_life() -> None:
        cluster = JobAttempt(tmp_path, replicas(3, 1))
        must_have_continued(await cluster.engine.restore(snapshot=first))
        await cluster.play()
        assert await counts(cluster) == {(1, 3, 6)}
        await cluster.engine.close()

    asyncio.run(second_life())
    asyncio.run(third_life())


def test_replayed_sessions_are_rebuilt_on_their_new_replicas(tmp_path: Path) -> None:
    """Without a codec, an environment's requests are saved, and they move just as sessions do."""
    replayed = {"codec": None, "mode": "replay"}
    first_life(tmp_path, replicas(1, 3), tools=replayed)

    async def second_life() -> None:
        cluster = JobAttempt(tmp_path, replicas(2, 2), tools=replayed)
        must_have_continued(await cluster.engine.restore())
        await cluster.play()
        assert await counts(cluster) == {(1, 3, 6)}
        await cluster.engine.close()

    asyncio.run(second_life())


def test_a_rollout_that_two_agents_claimed_starts_over_on_one(tmp_path: Path) -> None:
    """Both saved copies of the rollout would end up on the same agent server."""

    async def main() -> None:
        old = JobAttempt(tmp_path, replicas(2, 1), answers=0)
        await old.engine.restore(if_none="start")
        await old.play()
        rollout = old.rl.ledger.get(ROLLOUTS[0])
        assert rollout is not None
        (other,) = set(old.agents) - {rollout.server}
        request = old.rl._request(rollout)
        stray = asyncio.create_task(old.actor.run_rollout(other, request))
        await until(lambda: old.servers[other].live_runs() > len(ROLLOUTS) // 2)
        assert isinstance(await old.engine.save(), Saved)
        await old.engine.close()
        stray.cancel()

        facts = (await restored(JobAttempt(tmp_path, replicas(1, 1)))).facts["controller"]
        assert facts["started_over"] == {ROLLOUTS[0]: "two_owners"}
        assert sorted(facts["continued"]) == ROLLOUTS[1:]

    asyncio.run(main())


def test_the_process_that_takes_over_a_restore_must_list_the_same_servers(tmp_path: Path) -> None:
    first_life(tmp_path, replicas(1, 2))

    async def main() -> None:
        driver = JobAttempt(tmp_path, replicas(2, 2))
        token = await driver.engine.restore(until="gym_restored")
        some = {name: server for name, server in driver.servers.items() if name != "agent/1"}
        kinds = {name: server.kind for name, server in some.items()}
        controller = JobAttempt(tmp_path, kinds, lives_on=some)
        with pytest.raises(RestoreFailed, match=r"differ in agent/1"):
            await restored(controller, token=token)
        await driver.engine.let_go()

    asyncio.run(main())


REFUSED: dict[str, tuple[Names, dict[str, Any], str]] = {
    "shared_state": (
        replicas(1, 2),
        {"tools": {"isolation": "shared"}},
        r"gym\.tools\.shared_state_on was \['tools/0', 'tools/1', 'tools/2'\], is now \['tools/0'",
    ),
    "another_codec": (
        replicas(1, 3),
        {"tools": {"isolation": "shared", "format_version": 2}},
        r"gym\.tools\.format_version was absent, is now 2",
    ),
    "another_environment": (
        {"agent/0": "agent", "policy/0": "policy", "sandbox/0": "resource"},
        {},
        r"gym\.sandbox was absent.*; gym\.tools was .*, is now absent",
    ),
}


@pytest.mark.parametrize("what", REFUSED)
def test_an_incompatible_topology_is_refused_before_any_server_is_fenced(
    tmp_path: Path, what: str
) -> None:
    shared = {"isolation": "shared"}
    first_life(tmp_path, replicas(1, 3), tools=shared)
    kinds, changes, why = REFUSED[what]

    async def main() -> None:
        cluster = JobAttempt(tmp_path, kinds, **changes)
        with pytest.raises(SnapshotRejected, match=why):
            await restored(cluster)
        assert {server.gate.fence for server in cluster.servers.values()} == {None}
        must_have_continued(await restored(JobAttempt(tmp_path, replicas(2, 3), tools=shared)))

    asyncio.run(main())
