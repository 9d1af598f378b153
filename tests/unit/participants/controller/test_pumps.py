"""The pumps train on every drawn prompt exactly once, whatever the servers respond."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from quiesce.fsm.ports.outcome import Anchor, InvariantError, Refused, Unavailable
from quiesce.participants.controller.delivery import LOST
from quiesce.participants.controller.dispatch import NO_ANSWER
from quiesce.participants.controller.driver import NO_TASK
from quiesce.participants.controller.ledger import BAD_RESULT
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.controller.state import Found
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest
from tests.assembled.trainer import Anchors, TrainPump, advantages
from tests.controller_support import ControllerHarness, answer_oddly, restore, settle, until, world
from tests.unit.participants.controller.support import rollout_pump


async def run_all(job: ControllerHarness, anchors: Anchors, **options: int) -> TrainPump:
    """Run both pumps until every prompt has been drawn, rolled out and trained on."""
    trainer = TrainPump(job.rl, anchors, groups_per_step=2)
    trainer.load(None)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        tasks.create_task(rollout_pump(job, **options).run())
        tasks.create_task(trainer.run())
    return trainer


def trained(anchors: Anchors) -> list[str]:
    return [name for step in anchors.steps() for name in anchors.read(step)["rows"]]


def names(groups: range, size: int = 2) -> list[str]:
    return [f"p{group}_g{number}" for group in groups for number in range(size)]


async def assert_clean(job: ControllerHarness) -> None:
    assert await job.plane.keys(TRAIN) == {}
    assert await job.plane.keys(CAPTURE) == {}
    assert job.rl.ledger.entries() == ()
    assert job.gym.runs == {}


async def test_every_drawn_prompt_is_trained_on_once(tmp_path: Path) -> None:
    job, anchors = world(tasks=5), Anchors(tmp_path)
    job.gym.auto = True
    trainer = await run_all(job, anchors)
    assert sorted(trained(anchors)) == names(range(5))
    assert anchors.steps() == [1, 2, 3], "the last step takes what is left"
    assert trainer.anchor.step == job.rl.step == 3
    assert job.rl.conservation()["trained"] == 5
    await assert_clean(job)


@pytest.mark.parametrize(
    "code", sorted(LOST - {"server_lost", "server_away", "worker_restarted", "still_stuck"})
)
async def test_a_lost_run_starts_over_with_a_new_number(code: str, tmp_path: Path) -> None:
    job = world(tasks=1)
    job.gym.auto, job.gym.failures = True, [Refused(code)]
    await run_all(job, Anchors(tmp_path))
    runs = [(ask.rollout_id, ask.attempt_index, ask.lineage) for ask in job.gym.asked]
    assert sorted(runs) == [("p0_g0", 0, 0), ("p0_g0", 1, 1), ("p0_g1", 0, 0)]
    await assert_clean(job)


async def test_the_same_run_is_resent_to_an_unreachable_server(tmp_path: Path) -> None:
    job = world(tasks=1, group_size=1)
    job.gym.auto = True
    job.gym.failures = [Unavailable("agent-0"), Unavailable("agent-0")]
    await run_all(job, Anchors(tmp_path))
    assert [ask.attempt_index for ask in job.gym.asked] == [0, 0, 0]


async def test_no_request_is_resent_while_dispatch_is_stopped() -> None:
    job = world(tasks=1, group_size=1)
    job.gym.failures = [Unavailable("agent-0")]
    pump = asyncio.create_task(rollout_pump(job).run())
    await until(lambda: job.gym.asked)
    job.rl.stop_dispatch()
    await settle()
    assert len(job.gym.asked) == 1
    job.gym.auto = True
    job.rl.open_dispatch(frozenset())
    await pump
    assert [ask.attempt_index for ask in job.gym.asked] == [0, 0]


async def test_an_unanswered_rollout_starts_over_and_is_finally_dropped() -> None:
    job = world(tasks=1, group_size=1, max_start_overs=1)
    job.gym.failures = [Unavailable("agent-0")] * 4
    await rollout_pump(job, send_attempts=2).run()
    assert [ask.attempt_index for ask in job.gym.asked] == [0, 0, 1, 1]
    assert job.rl.ledger.totals.dropped == {GAVE_UP: 1}


@pytest.mark.parametrize("silent", [False, True])
async def test_no_group_is_dropped_when_a_server_stays_unreachable(
    silent: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every group has a sibling on the unreachable server.

    With `silent`, that server has not confirmed the end of a save either.
    """
    job = world(tasks=3)
    job.gym.auto, run = True, job.gym.run_rollout

    async def run_rollout(server: str, request: RunRequest) -> RunReply:
        if server == "agent/0":
            raise Unavailable("its machine is gone")
        return await run(server, request)

    monkeypatch.setattr(job.gym, "run_rollout", run_rollout)
    running = asyncio.create_task(rollout_pump(job, max_open_groups=3).run())
    await until(lambda: job.rl.ledger.sent())
    if silent:
        job.rl.open_dispatch(frozenset({"agent/0"}))
    await running
    assert job.rl.conservation()["buffered"] == 3


async def test_keeps_errors_may_be_set_after_the_pump_is_made(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    job = world(tasks=1, group_size=1)
    job.gym.auto = True
    run = job.gym.run_rollout

    async def failing(server: str, request: RunRequest) -> RunReply:
        return evolve(await run(server, request), error="KeyError: 'answer'")

    monkeypatch.setattr(job.gym, "run_rollout", failing)
    pump = rollout_pump(job)
    job.rl.keeps_errors = True
    await pump.run()
    assert [(it.state, it.start_overs) for it in job.rl.ledger.entries()] == [("sealed", 0)]


async def test_failing_agent_loops_start_over_with_exponential_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A briefly broken tool must not use up the start-overs of every group."""
    waited_s: list[float] = []

    async def failing(_: str, request: RunRequest) -> RunReply:
        return RunReply(
            rollout_id=request.rollout_id,
            attempt_index=request.attempt_index,
            result=None,
            result_digest="",
            rows=(),
            turns=0,
            replayed=0,
            error="HTTPStatusError: 500",
        )

    async def wait(seconds: float) -> None:
        waited_s.append(seconds)

    job = world(tasks=1, group_size=1, max_start_overs=3)
    monkeypatch.setattr(job.gym, "run_rollout", failing)
    await RolloutPump(job.rl, concurrency=1, max_open_groups=1, sleep=wait).run()
    assert job.rl.ledger.totals.dropped == {GAVE_UP: 1}
    assert waited_s == [0.25, 0.5, 1.0]


async def test_failing_acks_are_logged_once_and_retried_with_backoff(
    caplog: pytest.LogCaptureFixture,
) -> None:
    slept: list[float] = []

    async def sleep(delay_s: float) -> None:
        slept.append(delay_s)
        await settle()

    job = world(tasks=1, group_size=2)  # the sibling stays in flight
    job.gym.ack_failures = [TimeoutError() for _ in range(9)]
    pump = RolloutPump(job.rl, concurrency=2, max_open_groups=1, sleep=sleep)
    running = asyncio.create_task(pump.run())
    await until(lambda: len(job.gym.runs) == 2)
    await job.gym.turn("p0_g0")
    job.gym.end("p0_g0")
    await until(lambda: job.gym.acknowledged)
    running.cancel()
    await asyncio.wait({running})
    assert slept[-9:] == [0.5, 1, 2, 4, 8, 16, 30, 30, 30]
    (told,) = (line for line in caplog.messages if "Could not acknowledge" in line)
    assert "TimeoutError" in told


@pytest.mark.parametrize("seed", range(20))
async def test_every_prompt_is_accounted_for_under_random_faults(seed: int) -> None:
    """The faults are bad responses, cancellations of the pump, and rolled-back restores."""
    chance = random.Random(seed)
    job = world(tasks=6, max_start_overs=1)
    job.gym.auto = True
    answer_oddly(job.gym, chance)
    for incarnation in range(2, 2 + chance.randrange(6)):
        running = asyncio.create_task(rollout_pump(job, max_open_groups=6).run())
        await settle(chance.randrange(120))
        await stopped(running)
        job.rl.stop_dispatch()
        before = job.rl.state().records
        await job.rl.load(before, Found(incarnation=incarnation, gym=job.gym.facts()))
        job.rl.conservation()
        await job.rl.load(before, None)
        job.rl.open_dispatch(frozenset())
    await rollout_pump(job, max_open_groups=6).run()
    counts = job.rl.conservation()
    assert counts["drawn"] == 6 == counts["buffered"] + counts["dropped"]


async def test_the_ledger_records_why_a_rollout_started_over() -> None:
    job = world(tasks=1, group_size=1)
    job.gym.failures = [Unavailable("agent-0")]
    pump = asyncio.create_task(rollout_pump(job, send_attempts=1).run())
    await until(lambda: len(job.gym.asked) >= 2)
    assert job.rl.ledger.get("p0_g0").reason == NO_ANSWER
    await job.gym.turn("p0_g0")
    job.gym.end("p0_g0", reward="high")
    await until(lambda: len(job.gym.asked) >= 3)
    assert job.rl.ledger.get("p0_g0").reason == BAD_RESULT
    pump.cancel()
    await asyncio.gather(pump, return_exceptions=True)


async def test_a_failing_data_plane_loses_no_result(tmp_path: Path) -> None:
    job = world(tasks=2)
    job.gym.auto = True
    put, failures = job.plane.put_rows, [OSError("away"), TimeoutError()]

    async def put_rows(partition: str, *args: object) -> None:
        if partition == TRAIN and failures:
            raise failures.pop()
        await put(partition, *args)

    job.plane.put_rows = put_rows
    await run_all(job, Anchors(tmp_path))
    assert [ask.attempt_index for ask in job.gym.asked] == [0] * 4, "nobody is asked again"
    await assert_clean(job)


@pytest.mark.parametrize(
    "error",
    [Refused("busy"), Refused("checkpoint_parked"), Refused("unauthorized"), KeyError("x")],
    ids=repr,
)
async def test_the_same_run_is_resent_after_an_error_that_is_unrelated_to_it(
    error: Exception, tmp_path: Path
) -> None:
    job = world(tasks=1, group_size=1)
    job.gym.auto, job.gym.failures = True, [error]
    await run_all(job, Anchors(tmp_path))
    assert [ask.attempt_index for ask in job.gym.asked] == [0, 0]


async def test_a_wrong_token_ends_the_job_if_no_request_has_ever_succeeded() -> None:
    """Otherwise the wrong token would cause every group to be dropped."""
    job = world(tasks=2, group_size=1)
    job.gym.auto, job.gym.failures = True, [Refused("unauthorized")] * 1000
    with pytest.raises(ExceptionGroup) as ended:
        await rollout_pump(job).run()
    assert ended.group_contains(Refused, match="run_token")
    assert job.rl.ledger.count_by_state()["dropped"] == 0


async def test_a_start_over_waits_for_the_data_plane() -> None:
    job = world(tasks=1, group_size=1)
    job.gym.auto, job.gym.failures = True, [Refused("lineage_lost")]
    job.plane.fail(1)  # This fails the call that lists the rollout's rows.
    await rollout_pump(job).run()
    assert [ask.attempt_index for ask in job.gym.asked] == [0, 1]


async def test_a_row_that_the_data_plane_always_rejects_drops_only_its_group() -> None:
    job = world(tasks=3)
    job.gym.auto, put = True, job.plane.put_rows

    async def put_rows(partition: str, rows: Any, tag: Any) -> None:
        if partition == TRAIN and "p1_g0" in rows:
            raise OSError("expected scalar type Long")
        await put(partition, rows, tag)

    job.plane.put_rows = put_rows
    await rollout_pump(job, max_open_groups=3).run()
    assert job.rl.ledger.totals.dropped == {GAVE_UP: 1}
    assert job.rl.conservation()["buffered"] == 2


async def test_a_lasting_data_plane_outage_raises_and_loses_no_result(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def away() -> None:
        raise OSError("its machine is gone")

    job = world(tasks=1, group_size=1)
    running = asyncio.create_task(rollout_pump(job).run())
    await until(lambda: job.gym.runs)
    job.gym.end("p0_g0")
    job.plane.pause = away
    with pytest.raises(ExceptionGroup) as raised:
        await running
    assert raised.group_contains(OSError, match="machine is gone")
    assert len([line for line in caplog.messages if "data plane failed" in line]) == 1
    job.plane.pause = None
    await rollout_pump(job).run()
    assert [ask.attempt_index for ask in job.gym.asked] == [0, 0], "the same run"
    assert job.rl.conservation()["buffered"] == 1


async def test_server_errors_are_counted_and_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    job = world(tasks=9, group_size=1, servers=["agent"])
    job.gym.failures = [Refused("bad_answer", "<html>") for _ in range(20)]
    pump = rollout_pump(job, concurrency=9, max_open_groups=9)
    running = asyncio.create_task(pump.run())
    await until(lambda: len(job.gym.runs) == 9)
    assert pump.troubles == {"agent": 20}
    (said,) = (line for line in caplog.messages if "<html>" in line)
    assert said.startswith("agent returned no result for p0_g0")
    job.gym.end("p0_g0")
    await until(lambda: job.rl.replay.buffered)
    assert pump.troubles == {}, "asking again has helped"
    for name in list(job.gym.runs):
        job.gym.end(name)
    await running
    assert job.rl.conservation()["buffered"] == 9


async def test_a_bug_in_the_bookkeeping_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    def seal(*_: object) -> None:
        raise InvariantError("no training row")

    job = world(tasks=1)
    job.gym.auto = True
    monkeypatch.setattr(job.rl.ledger, "seal", seal)
    with pytest.raises(ExceptionGroup) as raised:
        await rollout_pump(job).run()
    assert raised.group_contains(InvariantError, match="no training row")


async def test_a_prompt_that_cannot_be_loaded_drops_only_its_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    job = world(tasks=3)
    job.gym.auto, task = True, job.rl.loader.task

    def damaged(index: int) -> dict[str, Any]:
        return task(index) if index != 1 else {}["image"]

    monkeypatch.setattr(job.rl.loader, "task", damaged)
    await rollout_pump(job, max_open_groups=3).run()
    assert job.rl.ledger.totals.dropped == {NO_TASK: 1}
    assert job.rl.conservation()["buffered"] == 2


async def test_a_foreign_row_in_the_capture_partition_does_not_block_a_start_over() -> None:
    job = world(tasks=1, group_size=1)
    await job.plane.put("notes", {"tokens": [1]})
    job.gym.auto, job.gym.failures = True, [Refused("lineage_lost")]
    await rollout_pump(job).run()
    assert [ask.attempt_index for ask in job.gym.asked] == [0, 1]
    assert set(await job.plane.keys(CAPTURE)) == {"notes"}


async def test_the_ack_backoff_does_not_overflow_after_many_failures() -> None:
    """A delay that doubled after each of these failures would overflow a float."""
    job = world(tasks=1)  # the sibling stays in flight
    job.gym.ack_failures = [TimeoutError() for _ in range(1_100)]
    running = asyncio.create_task(rollout_pump(job).run())
    await until(lambda: len(job.gym.runs) == 2)
    job.gym.end("p0_g0")
    await until(lambda: job.gym.acknowledged or running.done())
    assert len(job.gym.acknowledged) == 1
    await stopped(running)


# -- a pump that is started again ----------------------------------------------------------------


async def stopped(running: asyncio.Task[None]) -> None:
    running.cancel()
    await asyncio.wait({running})


async def test_a_restarted_pump_continues_the_runs_in_flight() -> None:
    job = world(tasks=3)
    running = asyncio.create_task(rollout_pump(job, max_open_groups=3).run())
    await until(lambda: len(job.gym.runs) == 4)
    await stopped(running)
    assert job.rl.conservation()["in_flight"] == 2
    job.gym.auto = True
    await rollout_pump(job, max_open_groups=3).run()
    assert job.rl.conservation()["buffered"] == 3
    assert {ask.attempt_index for ask in job.gym.asked} == {0}, "the same runs: nothing is lost"


@pytest.mark.parametrize("cancelled", [True, False])
async def test_after_a_restore_that_was_rolled_back_everything_finishes(cancelled: bool) -> None:
    """This also holds if the pump was not cancelled and a result arrived before the rollback."""
    job = world(tasks=2)
    running = asyncio.create_task(rollout_pump(job).run())
    await until(lambda: len(job.gym.runs) == 4)
    if cancelled:
        await stopped(running)
    job.rl.stop_dispatch()
    before = job.rl.state().records
    await job.rl.load(before, Found(incarnation=7, gym=job.gym.facts()))
    await job.gym.turn("p0_g0")
    job.gym.end("p0_g0")
    await settle()
    await job.rl.load(before, None)
    job.rl.open_dispatch(frozenset())
    job.gym.auto = True
    if cancelled:
        running = asyncio.create_task(rollout_pump(job).run())
    await until(lambda: job.rl.ledger.get("p0_g0").state == "sealed")
    for name in ("p0_g1", "p1_g0", "p1_g1"):
        if job.gym.runs[name].result is None:
            await job.gym.turn(name)
            job.gym.end(name)
    await running
    assert job.rl.conservation()["buffered"] == 2


async def test_in_flight_and_open_groups_are_bounded() -> None:
    job = world(tasks=9)
    pump = asyncio.create_task(rollout_pump(job, concurrency=3, max_open_groups=4).run())
    await until(lambda: len(job.gym.runs) >= 3)
    await settle()
    assert len(job.gym.runs) == 3
    job.gym.auto = True
    for name in list(job.gym.runs):
        await job.gym.turn(name)
        job.gym.end(name)
    await until(lambda: len(job.rl.replay.buffered) >= 4)
    await settle()
    assert job.rl.loader.drawn == 4, "nobody trains: generation waits"
    pump.cancel()
    await asyncio.gather(pump, return_exceptions=True)


async def test_a_pump_sends_nothing_until_dispatch_is_opened(tmp_path: Path) -> None:
    job = world(tasks=2, opened=False)
    job.gym.auto = True
    everything = asyncio.create_task(run_all(job, Anchors(tmp_path)))
    await settle()
    assert (job.gym.asked, job.rl.loader.drawn) == ([], 0)
    job.rl.open_dispatch(frozenset())
    await everything
    await assert_clean(job)


async def test_crash_and_restore_train_everything_once(tmp_path: Path) -> None:
    job, anchors = world(tasks=6), Anchors(tmp_path)
    job.gym.auto = True
    trainer = TrainPump(job.rl, anchors, groups_per_step=2)
    pump = asyncio.create_task(rollout_pump(job, max_open_groups=4).run())
    await trainer.run(steps=1)
    await until(lambda: len(job.rl.replay.buffered) >= 1)
    saved, anchor = job.save(), trainer.anchor
    await trainer.run(steps=2)  # The crash loses this, because the snapshot's anchor is step 1.
    pump.cancel()
    await asyncio.gather(pump, return_exceptions=True)

    again = await restore(saved, tasks=6)
    again.gym.auto = True
    after = Anchors(tmp_path)
    TrainPump(again.rl, after, groups_per_step=2).load(anchor)
    assert after.steps() == [1]
    await run_all(again, after)
    assert sorted(trained(after)) == names(range(6))
    assert after.read(1)["parent"] == "bootstrap"
    await assert_clean(again)


def test_advantages_are_relative_to_the_group() -> None:
    assert advantages([1.0, 1.0]) == [0.0, 0.0]
    assert advantages([0.0, 1.0]) == [-1.0, 1.0]
    assert sum(advantages([0.0, 0.5, 2.5])) == pytest.approx(0.0)


def test_conflicting_missing_or_corrupt_anchors_are_refused(tmp_path: Path) -> None:
    anchors = Anchors(tmp_path)
    assert anchors.newest() == Anchor(0, "bootstrap")
    first = anchors.write(1, {"rows": {}})
    assert anchors.write(1, {"rows": {}}) == first, "writing the same again is fine"
    with pytest.raises(FileExistsError, match="step 1"):
        anchors.write(1, {"rows": {"p0_g0": {}}})
    with pytest.raises(ValueError, match="is not the checkpoint"):
        anchors.load(Anchor(1, "another"))
    with pytest.raises(ValueError, match="step_000007"):
        anchors.read(7)
    path = next(tmp_path.glob("step_*.json"))
    path.write_bytes(path.read_bytes().replace(b"rows", b"cows"))
    with pytest.raises(ValueError, match="digest does not match"):
        anchors.newest()


def test_a_half_written_anchor_is_deleted_and_not_counted_as_a_step(tmp_path: Path) -> None:
    (tmp_path / "tmp_step_000001.json").write_text("{")
    anchors = Anchors(tmp_path)
    assert (anchors.steps(), list(tmp_path.iterdir())) == ([], [])
    assert anchors.write(1, {}).step == 1


def test_setting_the_same_step_aside_twice_keeps_both_files(tmp_path: Path) -> None:
    anchors = Anchors(tmp_path)
    for body in ({"n": 1}, {"n": 2}):
        anchors.write(1, body)
        anchors.load(Anchor(0, "bootstrap"))
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "aside_000001_1.json",
        "aside_000001_2.json",
    ]


def test_a_trainer_refuses_a_checkpoint_of_another_step(tmp_path: Path) -> None:
    anchors = Anchors(tmp_path)
    anchors.write(1, {})
    trainer = TrainPump(world().rl, anchors, groups_per_step=1)
    with pytest.raises(ValueError, match=r"checkpoint is from step 1, .* at step 0"):
        trainer.load(None)


def test_the_pumps_reject_limits_below_one(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="at least 1"):
        RolloutPump(world().rl, concurrency=0, max_open_groups=1)
    with pytest.raises(ValueError, match="groups_per_step"):
        TrainPump(world().rl, Anchors(tmp_path), groups_per_step=0)
