"""What a run is in: what the table does not allow is an error that names it."""

from __future__ import annotations

import asyncio

import pytest

from quiesce.fsm.running.machine import IllegalEvent
from quiesce.fsm.tables.run import BUSY, CANCEL, CANCELLED, CATCH_UP, FINISH, IDLE
from quiesce.participants.replay.event_loop import RunAwareLoop
from quiesce.participants.replay.scheduler import RunState


def test_a_run_rests_when_nothing_of_it_is_ready_and_stirs_once() -> None:
    said: list[str] = []

    async def main() -> None:
        run = RunState(
            asyncio.get_running_loop(),
            on_active=lambda: said.append("stirs"),
            on_rest=lambda: said.append("rests"),
        )
        run.fire(CATCH_UP)
        run.schedule_idle_check()
        await asyncio.sleep(0)  # a round of the event loop
        await asyncio.sleep(0)
        assert run.state == IDLE
        run.mark_active()
        run.mark_active()
        assert (run.state, said) == (BUSY, ["rests", "stirs"])
        with pytest.raises(IllegalEvent, match="no row for event 'catch_up' in state 'busy'"):
            run.fire(CATCH_UP)
        assert run.fire(CANCEL)
        assert not run.fire(FINISH)  # it comes late, and nothing follows
        await asyncio.sleep(0)  # a round of the event loop
        await asyncio.sleep(0)
        assert (run.state, said) == (CANCELLED, ["rests", "stirs"])

    with asyncio.Runner(loop_factory=RunAwareLoop) as runner:
        runner.run(main())
