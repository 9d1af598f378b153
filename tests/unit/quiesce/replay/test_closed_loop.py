"""A worker thread that outlives its event loop."""

import asyncio
import inspect

import pytest

from quiesce.replay.context import submit_to_loop


def test_submitting_to_a_closed_loop_fails_and_closes_the_coroutine():
    loop, call = asyncio.new_event_loop(), asyncio.sleep(0)
    loop.close()
    with pytest.raises(RuntimeError):
        submit_to_loop(call, loop)
    assert inspect.getcoroutinestate(call) == inspect.CORO_CLOSED
