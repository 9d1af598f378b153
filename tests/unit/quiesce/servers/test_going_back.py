"""Going back to an older snapshot on running Gym servers: run numbers, late messages (R4, R9)."""

from __future__ import annotations

from pathlib import Path

import pytest

from quiesce.participants.gym.protocol import wire
from tests.gym_world import GymHarness, code, fence, until

GOING_BACK = fence(2, incarnation=2)  # A restore has its own incarnation.


async def went_on(tmp_path: Path) -> tuple[GymHarness, wire.RunReply]:
    """Return servers that went back to a snapshot of p7_g2, and its last reply before that.

    The snapshot is taken with the first model call in flight. The rollout then starts over as
    runs 1 to 5 of incarnation 1, and finishes.
    """
    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    first = world.start()
    await until(lambda: world.upstream.asked)
    snapshot, saved = await world.save(fence(1), drain="none")
    await world.release(fence(1))
    world.upstream.open.set()
    await first
    for attempt_index in range(1, 6):
        reply = await world.run(attempt_index=attempt_index)
    await world.stage(GOING_BACK, snapshot, saved)
    await world.release(GOING_BACK)
    return world, reply


async def test_runs_of_the_abandoned_line_are_stale_despite_their_higher_numbers(
    tmp_path: Path,
) -> None:
    world, _ = await went_on(tmp_path)
    assert code(await world.start(attempt_index=6)) == (409, wire.STALE_ATTEMPT)
    reply = await world.run(attempt_index=1, incarnation=2, expect="continuation")
    assert (reply.attempt_index, reply.turns, reply.error) == (1, 3, None)
    assert code(await world.start(attempt_index=9)) == (409, wire.STALE_ATTEMPT)


async def test_an_ack_from_the_abandoned_line_does_not_drop_a_result(tmp_path: Path) -> None:
    world, _ = await went_on(tmp_path)
    run = {"attempt_index": 1, "incarnation": 2, "expect": "continuation"}
    reply = await world.run(**run)
    done = wire.ResultRef("p7_g2", 1, reply.result_digest)
    await world.ask("agent", wire.ACKNOWLEDGE, wire.Acknowledge(incarnation=1, results=(done,)))
    assert await world.run(**run) == reply, "it was dropped by an older incarnation's word"
    await world.ask("agent", wire.ACKNOWLEDGE, wire.Acknowledge(incarnation=2, results=(done,)))
    assert code(await world.start(**run)) == (409, wire.STALE_ATTEMPT)


@pytest.mark.parametrize("kind", ["agent", "policy", "resource"])
async def test_a_retire_message_from_the_abandoned_line_is_ignored(
    tmp_path: Path, kind: str
) -> None:
    world, _ = await went_on(tmp_path)
    run = {"attempt_index": 1, "incarnation": 2, "expect": "continuation"}
    reply, server = await world.run(**run), world.servers[kind]
    known = server.live_runs()
    await world.ask(kind, wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p7_g2",)))
    assert server.live_runs() == known
    assert await world.run(**run) == reply
