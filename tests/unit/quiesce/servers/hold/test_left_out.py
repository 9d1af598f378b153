"""A rollout that cannot be serialized is left out of the snapshot, and all others are saved."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quiesce.participants.gym.protocol import wire
from quiesce.servers.hold import writing
from quiesce.servers.runs import saved
from tests.gym_world import TIMED, GymHarness, code, commit, fence, folder_of, send, until

ODD, OTHERS = "p0_g0", ["p1_g0", "p2_g0"]
LEFT_OUT = {ODD: wire.BAD_STATE}
READ_BACK = ("agent", "policy", "resource")


def nested(depth: int) -> Any:
    value: Any = "the end"
    for _ in range(depth):
        value = [value]
    return value


def raises() -> Any:
    raise RuntimeError("no such board")


async def one_turn(task: dict[str, Any], http: Any) -> Any:
    """Use the tool, then wait for the model."""
    await http.post("http://tools/add", json={"n": 1})
    await http.post("http://policy/v1/chat/completions", json={"messages": [{"content": "go on"}]})
    return task["say"]


async def parked(world: GymHarness) -> None:
    """Start three rollouts and wait until each is blocked on its model call."""
    world.upstream.open.clear()
    for name in (ODD, *OTHERS):
        world.start(name)
    await until(lambda: len(world.upstream.asked) >= len(OTHERS) + 1)


def restarts(reports: dict[str, wire.Report]) -> dict[str, str]:
    return {one.rollout_id: one.reason for said in reports.values() for one in said.restarts}


async def continues(root: Any, snapshot: str, reports: dict[str, wire.Report]) -> set[str]:
    """Restore all but the left-out rollouts into new servers, and return those that finish."""
    world, by = GymHarness(root, one_turn), fence(1, incarnation=2)
    for name in world.servers:
        await world.ask(name, "fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
    await world.drain(by)
    without = tuple(restarts(reports))
    for name in world.servers:
        files = reports[name].files
        stage = wire.Stage(fence=by, snapshot=snapshot, files=files, without=without, **TIMED)
        await world.ask(name, "restore", stage)
    await world.release(by)
    lines = [one for one in reports["agent"].continuations if one.rollout_id not in without]
    again = {"attempt_index": 1, "incarnation": 2, "expect": "continuation"}
    return {(await world.run(line.rollout_id, **again)).rollout_id for line in lines}


@pytest.mark.parametrize(
    ("export", "why"),
    [
        (raises, "RuntimeError: no such board"),
        (lambda: float("nan"), "state: board: nan"),
        (lambda: b"bytes", "state: board: a value of type bytes"),
        (lambda: nested(501), "state: board"),
        (lambda: nested(100_000), "state: board"),
    ],
)
async def test_a_session_that_cannot_be_exported_leaves_out_only_its_rollout(
    tmp_path, caplog, export, why
):
    world = GymHarness(tmp_path, one_turn)
    well = world.counter.export_session
    world.counter.export_session = lambda name: {"board": export()} if name == ODD else well(name)
    await parked(world)
    for number in (1, 2):  # The export fails both times, but the warning is logged once.
        await world.ask("resource", "precopy", wire.Precopy(fence=fence(0), **TIMED))
        snapshot, reports = await world.save(fence(number), drain="none")
        assert restarts(reports) == LEFT_OUT
        assert set(reports["resource"].revisions) <= set(OTHERS)
        await world.release(fence(number))
    (warning,) = [one for one in caplog.messages if ODD in one]
    assert "gym/resource/tools" in warning
    assert why in warning
    assert await continues(tmp_path, snapshot, reports) == set(OTHERS)


async def test_a_left_out_rollout_is_saved_once_its_codec_works_again(tmp_path):
    world = GymHarness(tmp_path, one_turn)
    well = world.counter.export_session
    world.counter.export_session = lambda name: raises() if name == ODD else well(name)
    await parked(world)
    _, reports = await world.save(fence(1), drain="none")
    assert restarts(reports) == LEFT_OUT
    await world.release(fence(1))
    world.counter.export_session = well
    await world.ask("resource", "precopy", wire.Precopy(fence=fence(0), **TIMED))
    snapshot, reports = await world.save(fence(2), drain="none")
    assert restarts(reports) == {}
    assert await continues(tmp_path, snapshot, reports) == {ODD, *OTHERS}


@pytest.mark.parametrize("small_bytes", [0, writing.SMALL_BYTES])
async def test_a_journal_that_cannot_be_written_leaves_out_only_its_rollout(
    tmp_path, monkeypatch, small_bytes
):
    """The record that an earlier save wrote for that rollout is dropped too."""
    world = GymHarness(tmp_path, one_turn)
    world.agent.gate._writer._small_bytes = small_bytes
    await parked(world)
    _, reports = await world.save(fence(1), drain="none")
    assert restarts(reports) == {}
    await world.release(fence(1))
    journal = world.agent._rollouts.entries[ODD].journal
    journal.abandon(journal.entry(1))  # This changes the journal, so it must be written again.
    well = saved.journal_line
    monkeypatch.setattr(
        saved,
        "journal_line",
        lambda run, *part: raises() if run.rollout_id == ODD else well(run, *part),
    )
    snapshot, reports = await world.save(fence(2), drain="none")
    assert restarts(reports) == LEFT_OUT
    assert [line.rollout_id for line in reports["agent"].continuations] == OTHERS
    for file in (tmp_path / snapshot / "gym/agent").rglob("continuations.jsonl"):
        assert ODD not in file.read_text()
    assert await continues(tmp_path, snapshot, reports) == set(OTHERS)


async def test_a_record_above_the_size_limit_leaves_out_only_its_rollout(tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "MAX_LINE_BYTES", 10_000)
    world = GymHarness(tmp_path, one_turn)
    well = world.counter.export_session
    world.counter.export_session = lambda name: "long" * 2500 if name == ODD else well(name)
    await parked(world)
    snapshot, reports = await world.save(fence(1), drain="none")
    assert restarts(reports) == LEFT_OUT
    assert await continues(tmp_path, snapshot, reports) == set(OTHERS)


async def test_shared_state_is_saved_completely_or_not_at_all(tmp_path):
    world = GymHarness(tmp_path, one_turn, isolation="shared")
    well = world.counter.export_session
    world.counter.export_session = lambda name: raises() if name == ODD else well(name)
    await parked(world)
    await world.close(fence(1), drain="none")
    (tmp_path / folder_of(fence(1))).mkdir()
    answer = await send(world.clients["resource"], "commit", commit(fence(1)))
    assert code(answer) == (409, wire.BAD_STATE)
    assert f"export_session('{ODD}')" in answer.json()["error"]["detail"]


async def test_a_commit_reports_a_rollout_that_a_concurrent_precopy_leaves_out(tmp_path):
    """The precopy is still running after the commit has examined every rollout."""
    world = GymHarness(tmp_path, one_turn)
    well = world.counter.export_session
    world.counter.export_session = lambda name: raises() if name == ODD else well(name)
    await parked(world)
    await world.close(fence(1), drain="none")
    export = world.resource.export(commit(fence(1)))
    export.without([ODD])  # This is what the precopy does.
    (tmp_path / folder_of(fence(1))).mkdir()
    told = await world.resource.gate._writer.commit(
        commit(fence(1)), export, world.resource.gate._hold_ended
    )
    assert restarts({"resource": told}) == LEFT_OUT


@pytest.mark.parametrize("depth", [340, 501, 100_000])
async def test_a_deeply_nested_result_is_saved(tmp_path, depth):
    async def loop(task: dict[str, Any], http: Any) -> Any:
        return nested(depth) if task["say"] == "deep" else "plain"

    world = GymHarness(tmp_path, loop)
    reply, other = await asyncio.gather(
        world.run(ODD, task={"say": "deep"}), world.run(OTHERS[0], task={"say": "-"})
    )
    assert reply.error is None
    assert depth > 500 or reply.result == nested(depth)
    assert other.result == "plain"
    snapshot, reports = await world.save(fence(1))
    assert restarts(reports) == {}
    assert {one.rollout_id for one in reports["agent"].finished} == {ODD, OTHERS[0]}
    new, by = GymHarness(tmp_path, loop), fence(1, incarnation=2)
    await new.stage(by, snapshot, reports)
    await new.release(by)
    again = await new.run(ODD, attempt_index=1, incarnation=2, expect="finished")
    assert again.result_digest == reply.result_digest
