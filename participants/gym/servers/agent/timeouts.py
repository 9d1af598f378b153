"""Excludes the time for which a run is held from the timeouts of its calls (U7, H21)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

import httpx

from quiesce.participants.gym.servers.agent.runs import LoopRun
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.runs.calls import Outcome
from quiesce.participants.replay.journal import Failure

Asked = tuple[Outcome, str | None]
SLACK_S = 0.01  # tolerance, because the two clocks are not read at the same instant


async def stand_still(gate: Gate, runs: Iterable[LoopRun]) -> None:
    """Stop the clocks of the parked runs until the gate opens.

    Runs that park later stop their own clocks. A save skips this, because it is too short to
    justify visiting every run.
    """
    replies_held = gate.holds_replies
    clocks = (run.scheduler.clock for run in runs if run.parked(replies_held=replies_held))
    stopped = [clock for clock in clocks if clock.stop()]
    await gate.until_open()
    for clock in stopped:
        clock.start()


async def in_own_time(
    run: LoopRun,
    request: httpx.Request,
    at_gate: Callable[[], Awaitable[None]],
    ask: Callable[[], Awaitable[Asked]],
) -> Asked:
    """Call `ask`, and retry after a read timeout until the run's own clock has used it up.

    The policy server attaches a retry to the generation that is already in flight.
    """
    limit_s = request.extensions.get("timeout", {}).get("read")
    if limit_s is None:
        return await ask()
    clock = run.scheduler.clock
    now_s: Callable[[], float] = run.scheduler.loop.real_time

    def stood_s() -> float:
        """Return a total that grows by the seconds for which the run's clock is stopped."""
        return now_s() - clock.elapsed_us() / 1e6

    silent_s = 0.0
    while True:
        await at_gate()  # no timeout runs at the gate, so that wait must not extend one
        before_s = stood_s()
        outcome, row = await ask()
        silent_s += max(0.0, limit_s - (stood_s() - before_s))
        timed_out = isinstance(outcome, Failure) and outcome.kind == httpx.ReadTimeout.__name__
        if not timed_out or silent_s >= limit_s - SLACK_S:
            return outcome, row


async def within_read_timeout(
    run: LoopRun, request: httpx.Request, send: Callable[[], Awaitable[Outcome]]
) -> Outcome:
    """Send a request once, and measure its read timeout on the run's clock, which a hold stops."""
    timeouts = request.extensions.get("timeout", {})
    if (limit_s := timeouts.get("read")) is None:
        return await send()
    request.extensions["timeout"] = {**timeouts, "read": None}
    clock, sending = run.scheduler.clock, asyncio.ensure_future(send())
    end_s = clock.elapsed_us() / 1e6 + limit_s
    try:
        while not sending.done() and (left_s := end_s - clock.elapsed_us() / 1e6) > 0:
            await asyncio.wait([sending], timeout=max(left_s, SLACK_S))
        return sending.result() if sending.done() else Failure(httpx.ReadTimeout.__name__, "")
    finally:
        sending.cancel()
