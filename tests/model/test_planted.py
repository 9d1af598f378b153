"""Ten bugs are planted in the engine, one at a time, and a named check must find each of them.

A check is a small deterministic scenario that passes on the healthy engine and fails with the bug.
`FOUND_BY_THE_MACHINE` lists the bugs that the state machine of `test_engine_machine.py` finds
within seconds, and it must find them here too. With more examples, it also finds others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from attrs import evolve
from hypothesis import Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from quiesce.checks.memory import Fault, MemoryParticipant
from quiesce.checks.virtual_time import run
from quiesce.fsm.ports.outcome import Aborted, AbortReason, RestoreFailed, Saved
from quiesce.fsm.ports.participant import overridden_hook
from quiesce.fsm.ports.store import Fence, Publication
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.running.execution import UNSTOPPABLE, Execution
from quiesce.fsm.running.operation import HookFailed, Operation
from quiesce.fsm.running.operation_steps import ParticipantRelease
from quiesce.fsm.running.restore_steps import RestoreSteps
from quiesce.fsm.running.save_steps import SaveSteps
from quiesce.storage.memory.store import MemoryStore
from tests.model.engine_machine import EngineMachine
from tests.world import CONFIG, FaultyEngineHarness

Plant = Callable[[pytest.MonkeyPatch], None]


# -- the bugs ------------------------------------------------------------------------------------


def abort_before_cancel_finished(patch: pytest.MonkeyPatch) -> None:
    async def end(self: Execution, step: str, task: asyncio.Task[None]) -> None:
        if step in UNSTOPPABLE and not task.done():
            self.operation.left_behind(step, task)
        else:
            task.cancel()  # The bug is that the task is not awaited.

    patch.setattr(Execution, "_end", end)


def barrier_kept_during_release(patch: pytest.MonkeyPatch) -> None:
    cut, release = SaveSteps.cut, SaveSteps.resume

    async def keeps(self: SaveSteps) -> None:
        try:
            await cut(self)
        except BaseException:
            self.kept = self.engine_context.barrier()  # type: ignore[attr-defined,misc]
            await self.kept.__aenter__()  # type: ignore[attr-defined]
            raise

    async def gives_back(self: SaveSteps) -> None:
        await release(self)
        if hasattr(self, "kept"):
            await self.kept.__aexit__(None, None, None)

    patch.setattr(SaveSteps, "cut", keeps)
    patch.setattr(SaveSteps, "resume", gives_back)


def not_published_decided_by_a_look(patch: pytest.MonkeyPatch) -> None:
    publish = MemoryStore.publish

    async def looks(self: MemoryStore, draft: Any) -> Publication:
        trying = asyncio.ensure_future(publish(self, draft))
        await asyncio.wait({trying}, timeout=1.0)
        return trying.result() if trying.done() else Publication(draft.id in self.disk.snapshots)

    patch.setattr(MemoryStore, "publish", looks)


def told_after_sent(patch: pytest.MonkeyPatch) -> None:
    call = Operation.call

    async def late(
        self: Operation, participant: Any, name: str, seen: Any, *, needs_release: bool = False
    ) -> Any:
        answer = await call(self, participant, name, seen)
        if needs_release and overridden_hook(participant, name) is not None:
            self.to_release.setdefault(participant.name, participant)
        return answer

    patch.setattr(Operation, "call", late)


def epoch_not_checked(patch: pytest.MonkeyPatch) -> None:
    take = Execution._handle_event

    def takes(self: Execution, event: Any, step: str) -> bool:
        return take(self, evolve(event, epoch=None), step)

    patch.setattr(Execution, "_handle_event", takes)


def resume_order_reversed(patch: pytest.MonkeyPatch) -> None:
    one_round = ParticipantRelease.one_round

    async def reversed_round(self: ParticipantRelease, waiting: Any) -> bool:
        self.operation.ranks.reverse()
        try:
            return await one_round(self, waiting)
        finally:
            self.operation.ranks.reverse()

    patch.setattr(ParticipantRelease, "one_round", reversed_round)


def dispatch_opened_before_gym_confirms(patch: pytest.MonkeyPatch) -> None:
    async def at_once(self: ParticipantRelease, _: Any) -> bool:
        told = self.operation.to_release.values()
        await asyncio.gather(*(self._release_one(participant, frozenset()) for participant in told))
        return not self.operation.unreleased

    patch.setattr(ParticipantRelease, "one_round", at_once)


def hold_not_checked_after_the_cut(patch: pytest.MonkeyPatch) -> None:
    cut = SaveSteps.cut

    async def unchecked(self: SaveSteps) -> None:
        async def fine() -> None: ...

        self.renewal.check = fine  # type: ignore[method-assign]
        try:
            await cut(self)
        finally:
            del self.renewal.check

    patch.setattr(SaveSteps, "cut", unchecked)


def abort_of_a_restore_activates(patch: pytest.MonkeyPatch) -> None:
    async def activates(self: RestoreSteps) -> None:
        await self.renewal.stop()
        await self.activation.rounds()

    patch.setattr(RestoreSteps, "rollback", activates)


def late_prepare_accepted_after_its_abort(patch: pytest.MonkeyPatch) -> None:
    close = MemoryParticipant._close

    def forgets(self: MemoryParticipant, fence: Fence) -> None:
        before = self.closed_fence
        close(self, fence)
        self.closed_fence = before

    patch.setattr(MemoryParticipant, "_close", forgets)


# -- the checks ----------------------------------------------------------------------------------


async def an_abort_waits_until_what_it_undoes_has_ended() -> None:
    """An abort waits for the cancelled step to end before it releases any participant (S6)."""
    world = FaultyEngineHarness()
    world.stations["controller"].fault("commit", Fault.late(5))
    save = asyncio.ensure_future(world.engine.save())
    await asyncio.sleep(1)
    save.cancel()
    await asyncio.wait({save})
    assert world.witness.broken == []


async def a_failing_cut_lets_the_barrier_go_before_it_releases() -> None:
    """A server that is slow to confirm its release does not block the data plane (S3)."""
    world = FaultyEngineHarness()
    world.stations["controller"].fault("cut", Fault.refuse())
    world.stations["gym"].fault("resume", Fault.late(5))
    outcome = await world.engine.save()
    assert isinstance(outcome, Aborted)
    assert world.witness.broken == []


async def what_ended_aborted_is_never_published() -> None:
    """A rename that is merely late must not be reported as an abort (S2)."""
    world = FaultyEngineHarness()
    publish = world.controller.memory.faults.next_publish(held=True)
    world.stations["gym"].fault("resume", Fault.late(5))
    save = asyncio.ensure_future(world.engine.save())
    await asyncio.sleep(3)
    publish.release()
    outcome = await save
    await asyncio.sleep(1)
    assert isinstance(outcome, Saved) == bool(world.snapshots())


async def whoever_may_have_heard_is_released() -> None:
    """A server whose response was lost is still held, so it must be released (S6)."""
    server = MemoryParticipant("server")
    server.fault("prepare", Fault.lost())
    outcome = await SnapshotEngine(CONFIG, MemoryStore(), [server]).save()
    assert isinstance(outcome, Aborted)
    assert not server.is_held


async def an_answer_that_comes_too_late_moves_nothing() -> None:
    """A seal that succeeds after its cancellation must not count as the abort's success."""
    world = FaultyEngineHarness()
    seal = world.controller.memory.seal

    async def seals_all_the_same(draft: Any, body: Any) -> None:
        try:
            await asyncio.sleep(5)
        except asyncio.CancelledError:
            await seal(draft, body)

    world.controller.memory.seal = seals_all_the_same  # type: ignore[method-assign]
    save = asyncio.ensure_future(world.engine.save())
    await asyncio.sleep(1)
    save.cancel()
    await asyncio.wait({save})
    assert world.held() == []


async def callees_open_before_their_callers() -> None:
    """A participant resumes before the participants that call it (S5)."""
    world = FaultyEngineHarness()
    assert isinstance(await world.engine.save(), Saved)
    assert world.witness.broken == []


async def dispatch_waits_for_a_slow_gym() -> None:
    """Work that is sent to a server before it has resumed is refused and lost (S5, S6)."""
    world = FaultyEngineHarness()
    world.stations["gym"].fault("resume", Fault.late(5))
    assert isinstance(await world.engine.save(), Saved)
    assert world.witness.broken == []


async def what_moves_between_two_commits_is_not_published() -> None:
    """The snapshot's parts would otherwise not describe the same instant (S4)."""
    world = FaultyEngineHarness()
    world.stations["data_plane"].fault("commit", Fault.late(2))
    save = asyncio.ensure_future(world.engine.save())
    await asyncio.sleep(1)
    world.move("gym", "a late row")
    outcome = await save
    assert isinstance(outcome, Aborted)
    assert outcome.reason is AbortReason.HOLD_LOST
    assert [world.problems_of(snapshot) for snapshot in world.snapshots()] == []


async def a_failed_restore_leaves_everything_as_it_was() -> None:
    """A restore that is rolled back keeps the work done since the save (R1)."""
    world = FaultyEngineHarness()
    world.work("gym", "saved")
    assert isinstance(await world.engine.save(), Saved)
    world.work("gym", "since")
    world.stations["controller"].fault("restore", Fault.refuse())
    with pytest.raises(RestoreFailed, match="rolled back"):
        await world.engine.restore()
    assert world.stations["gym"].items == ["saved", "since"]


async def a_prepare_that_its_abort_overtook_holds_nobody() -> None:
    """The abort's fence makes the server reject the late prepare (H1)."""
    world = FaultyEngineHarness()
    world.stations["gym"].fault("prepare", Fault.late(CONFIG.prepare_timeout_s + 5))
    outcome = await world.engine.save()
    assert isinstance(outcome, Aborted)
    await asyncio.sleep(6)
    assert world.held() == []


PLANTS: list[tuple[Plant, Callable[[], Awaitable[None]]]] = [
    (abort_before_cancel_finished, an_abort_waits_until_what_it_undoes_has_ended),
    (barrier_kept_during_release, a_failing_cut_lets_the_barrier_go_before_it_releases),
    (not_published_decided_by_a_look, what_ended_aborted_is_never_published),
    (told_after_sent, whoever_may_have_heard_is_released),
    (epoch_not_checked, an_answer_that_comes_too_late_moves_nothing),
    (resume_order_reversed, callees_open_before_their_callers),
    (dispatch_opened_before_gym_confirms, dispatch_waits_for_a_slow_gym),
    (hold_not_checked_after_the_cut, what_moves_between_two_commits_is_not_published),
    (abort_of_a_restore_activates, a_failed_restore_leaves_everything_as_it_was),
    (late_prepare_accepted_after_its_abort, a_prepare_that_its_abort_overtook_holds_nobody),
]


def found_by(check: Callable[[], Awaitable[None]]) -> str | None:
    """Run a check on the current engine. Return its failure message, or None if it passes."""
    try:
        run(check())  # type: ignore[arg-type]
    except (AssertionError, pytest.fail.Exception) as error:
        return str(error) or type(error).__name__
    return None


@pytest.mark.parametrize(("plant", "check"), PLANTS, ids=lambda value: value.__name__)
def test_each_planted_bug_is_found(
    plant: Plant,
    check: Callable[[], Awaitable[None]],
    monkeypatch: pytest.MonkeyPatch,
    traces: list[str],
) -> None:
    assert found_by(check) is None, "the healthy engine passes"
    assert traces == []
    plant(monkeypatch)
    assert found_by(check) is not None, f"{plant.__name__} was not found by {check.__name__}"
    traces.clear()  # The traces of the buggy engine must not fail this test.


FOUND_BY_THE_MACHINE = [
    abort_before_cancel_finished,
    barrier_kept_during_release,
    resume_order_reversed,
    dispatch_opened_before_gym_confirms,
    abort_of_a_restore_activates,
]


@seed(0)  # This seed finds each of the bugs quickly.
class FindingMachine(EngineMachine):
    pass


@pytest.mark.sampled(1)
@pytest.mark.parametrize("plant", FOUND_BY_THE_MACHINE, ids=lambda plant: plant.__name__)
def test_the_state_machine_also_finds_the_planted_bug(
    plant: Plant, monkeypatch: pytest.MonkeyPatch, traces: list[str]
) -> None:
    plant(monkeypatch)
    quickly = settings(max_examples=400, phases=[Phase.generate], report_multiple_bugs=False)
    with pytest.raises(BaseException) as found:  # noqa: PT011  whatever the oracle says
        run_state_machine_as_test(FindingMachine, settings=quickly)
    assert not isinstance(found.value, HookFailed)
    traces.clear()
