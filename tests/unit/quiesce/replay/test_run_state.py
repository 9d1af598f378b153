"""The state machine of a run: an event that the table forbids raises an error that names it."""

from __future__ import annotations

import asyncio

import pytest

from quiesce.fsm.running.machine import IllegalEvent
from quiesce.fsm.tables.run import BUSY, CANCEL, CANCELLED, CATCH_UP, FINISH, IDLE
from quiesce.replay.event_loop import RunAwareLoop
from quiesce.replay.run_state import RunState


def test_a_run_goes_idle_when_nothing_is_ready_and_reports_activity_once() -> None:
    said: list[str] = []

    async def main() -> None:
        run = RunState(
            asyncio.get_running_loop(),
            on_active=lambda: said.append("stirs"),
            on_rest=lambda: said.append("rests"),
        )
        run.fire(CATCH_UP)
        run.schedule_idle_check()
        await asyncio.sleep(0)  # Let the event loop run one iteration.
        await asyncio.sleep(0)
        assert run.state == IDLE
        run.mark_active()
        run.mark_active()
        assert (run.state, said) == (BUSY, ["rests", "stirs"])
        with pytest.raises(IllegalEvent, match="no row for event 'catch_up' in state 'busy'"):
            run.fire(CATCH_UP)
        run.fire(CANCEL)
        run.fire(FINISH)  # The event arrives too late and has no effect.
        await asyncio.sleep(0)  # Let the event loop run one iteration.
        await asyncio.sleep(0)
        assert (run.state, said) == (CANCELLED, ["rests", "stirs"])

    with asyncio.Runner(loop_factory=RunAwareLoop) as runner:
        runner.run(main())
