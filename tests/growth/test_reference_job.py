"""The reference job's bytes and CPU time grow at most linearly with its tokens and its rollouts.

The servers are real processes, as in `make bench`. Bytes are compared with the floor, which is the
size of storing each token once. The log also has the text. CPU times are compared with each
other, with wide margins.
"""

from __future__ import annotations

import pytest
from attrs import evolve

from benchmarks.driver import Driver, driven
from benchmarks.workload import Shape

SHORT = Shape(rollouts=1, turns=20, group_size=1, waiting_groups=0, observed_tokens=300)
LONG = evolve(SHORT, turns=200)  # 100,000 tokens
TIMED_TURNS = 10
OVERHEAD_BYTES = 50_000  # Every snapshot writes manifests, traces and ledgers.


async def last_turns_cpu_s(job: Driver, turns: int) -> dict[str, float]:
    await job.advance(turns - TIMED_TURNS)
    return await job.advance(turns)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("asks_for_ids", [False, True], ids=["plain", "asks for ids"])
async def test_ten_times_the_turns_cost_ten_times_as_much(asks_for_ids: bool) -> None:
    shape = evolve(LONG, asks_for_ids=asks_for_ids)
    async with driven(shape, further_turns=2) as job:
        await job.play(0)
        short_s = await last_turns_cpu_s(job, SHORT.turns)
        short = await job.save()
        long_s = await last_turns_cpu_s(job, LONG.turns)
        long = await job.save()
        await job.advance(LONG.turns + 1)
        next_ = await job.save()
        await job.finish()

    assert long.size_bytes < 12 * short.size_bytes
    # The log also has the journals, with each id and logprob that the loop has asked for as text.
    assert long.part_bytes["data_plane"] < LONG.floor_bytes * (9 if asks_for_ids else 3)
    assert next_.new_bytes < long.size_bytes / 50 + OVERHEAD_BYTES
    # Every request and reply has the whole prompt, so a late turn does cost somewhat more.
    assert long_s["policy/0"] < 6 * short_s["policy/0"]
    # Turns bypass the trainer, so its time is that of whichever health checks fall among them.
    assert long_s["trainer"] < long_s["policy/0"]


async def test_ten_times_the_rollouts_cost_ten_times_as_much() -> None:
    costs = []
    for rollouts in (4, 40):
        shape = Shape(rollouts, turns=5, group_size=4, waiting_groups=0)
        async with driven(shape) as job:
            playing_s = (await job.play(shape.turns))["all"]
            saved = await job.save()
            costs.append((saved.size_bytes, playing_s, saved.cpu_s["all"]))

    size, playing, saving = (many / few for few, many in zip(*costs, strict=True))
    assert size < 11
    assert max(playing, saving) < 30  # Quadratic growth would give 100.


async def test_unchanged_rollouts_and_training_rows_are_not_written_again() -> None:
    shape = Shape(rollouts=2, turns=40, group_size=2, waiting_groups=2)
    async with driven(shape, further_turns=3) as job:
        await job.play(shape.turns)
        first = await job.save()
        await job.advance(shape.turns + 1)
        second = await job.save()
        await job.start()
        await job.restore()
        await job.play(shape.turns + 2)
        restored = await job.save()
        await job.finish()

    assert first.size_bytes < 4 * shape.floor_bytes
    assert second.size_bytes > first.size_bytes
    assert restored.size_bytes > shape.floor_bytes  # A restore may drop lines that are dead.
    limit_bytes = first.size_bytes / 50 + OVERHEAD_BYTES
    assert second.new_bytes < limit_bytes
    # A new policy server logs the token ids of each live rollout's prompt once.
    assert restored.new_bytes < limit_bytes + 4 * shape.tokens * shape.rollouts


async def test_forks_share_the_prompts_of_their_parent() -> None:
    shape = evolve(SHORT, observed_tokens=3000)
    async with driven(shape) as job:
        await job.play(shape.turns)
        parent = await job.save()
        await job.fork("p0_g0", 8)
        forked = await job.save()

    # The forks share one copy of the prompts. A copy for each would take 9 times the space.
    assert forked.part_bytes["data_plane"] < 5 * parent.part_bytes["data_plane"]
