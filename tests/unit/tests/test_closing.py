"""A test's event loop starts no work while it closes."""

import asyncio
import time


def test_a_timer_that_a_cancelled_task_has_set_never_fires():
    fired = []
    timers = []

    def wait_for_timer():
        while not (fired or (timers and timers[0].cancelled())):
            time.sleep(0.01)

    async def set_timer_at_exit():
        loop = asyncio.get_running_loop()
        try:
            await asyncio.Event().wait()
        finally:
            loop.call_soon(lambda: timers.append(loop.call_later(20, fired.append, True)))

    async def main():
        asyncio.get_running_loop().run_in_executor(None, wait_for_timer)
        task = asyncio.create_task(set_timer_at_exit())
        await asyncio.sleep(0)
        return task

    assert asyncio.run(main()).cancelled()
    assert not fired
