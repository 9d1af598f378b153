"""Faults that can hit one HTTP call or the processes at either end of it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

import httpx

from tests.harness.job import CONFIG, TRAINER, InProcessJob
from tests.harness.network import Call, Deliver
from tests.harness.processes import Process

SHORT_S, LONG_S = CONFIG.lease_s / 3, CONFIG.lease_s * 1.5  # Shorter and longer than a lease.
NEXT_S = LONG_S + CONFIG.lease_s  # The delay between the end of one attempt and the next.
RESTART_S = 0.5
Fault = Callable[[InProcessJob, Call, Deliver], Awaitable[httpx.Response]]


async def refused(_: InProcessJob, call: Call, __: Deliver) -> httpx.Response:
    raise httpx.ConnectError(f"{call} was refused")


async def reply_lost(_: InProcessJob, call: Call, deliver: Deliver) -> httpx.Response:
    await deliver()
    raise httpx.ReadError(f"the reply to {call} was lost")


async def late(after_s: float, _: InProcessJob, call: Call, deliver: Deliver) -> httpx.Response:
    """Report the call as lost to its caller, but deliver it after `after_s` seconds."""

    async def arrive() -> None:
        await asyncio.sleep(after_s)
        with contextlib.suppress(httpx.TransportError):
            await deliver()

    _outside(arrive())
    raise httpx.ReadError(f"nothing was heard of {call}")


async def twice(_: InProcessJob, __: Call, deliver: Deliver) -> httpx.Response:
    first, _second = await asyncio.gather(deliver(), deliver())
    return first


async def error_before(_: InProcessJob, __: Call, ___: Deliver) -> httpx.Response:
    return httpx.Response(500, text="Internal Server Error")


async def error_after(_: InProcessJob, __: Call, deliver: Deliver) -> httpx.Response:
    await deliver()
    return httpx.Response(500, text="Internal Server Error")


async def garbled(_: InProcessJob, __: Call, deliver: Deliver) -> httpx.Response:
    answer = await deliver()
    return httpx.Response(answer.status_code, content=answer.content[: len(answer.content) // 2])


# -- processes -------------------------------------------------------------------------------------


async def server_killed(job: InProcessJob, call: Call, deliver: Deliver) -> httpx.Response:
    """Kill the server before the call reaches it. It restarts with no state."""
    _kill(job, call.callee)
    return await deliver()


async def server_killed_after(job: InProcessJob, call: Call, deliver: Deliver) -> httpx.Response:
    """Kill the server after it has handled the call, but before the caller gets the response."""
    await deliver()
    _kill(job, call.callee)
    raise httpx.ReadError("the connection was reset")


async def server_stopped(
    for_s: float, job: InProcessJob, call: Call, deliver: Deliver
) -> httpx.Response:
    """Stop the server as SIGSTOP does, so that the call waits in its socket."""
    _stop(job.network.hosts[call.callee].process, for_s)
    return await deliver()


async def trainer_killed(job: InProcessJob, _: Call, deliver: Deliver) -> httpx.Response:
    job.trainer.process.kill()
    return await deliver()


async def trainer_killed_after(job: InProcessJob, _: Call, deliver: Deliver) -> httpx.Response:
    answer = await deliver()
    job.trainer.process.kill()
    return answer


async def trainer_stopped(
    for_s: float, job: InProcessJob, _: Call, deliver: Deliver
) -> httpx.Response:
    _stop(job.trainer.process, for_s)
    return await deliver()


async def parted(
    ways: str, for_s: float, job: InProcessJob, call: Call, deliver: Deliver
) -> httpx.Response:
    """Partition the trainer from the call's server for `for_s` seconds, in one or both ways."""
    server = call.callee if call.caller == TRAINER else call.caller
    if "to" in ways:
        job.network.part(TRAINER, server)
    if "from" in ways:
        job.network.part(server, TRAINER)

    async def heal() -> None:
        await asyncio.sleep(for_s)
        job.network.heal()

    _outside(heal())
    return await deliver()


def _kill(job: InProcessJob, name: str) -> None:
    job.network.hosts[name].process.kill()

    async def restart() -> None:
        await asyncio.sleep(RESTART_S)
        job.start_server(name)

    _outside(restart())


def _stop(process: Process, for_s: float) -> None:
    process.stop()

    async def go_on() -> None:
        await asyncio.sleep(for_s)
        process.go_on()

    _outside(go_on())


def _outside(work: Awaitable[None]) -> None:
    """Run `work` in a separate simulated process, so that it survives any kill."""
    _KEPT.append(Process("outside").start(work))


_KEPT: list[asyncio.Task[None]] = []

CONNECTIONS: dict[str, Fault] = {  # The caller retries, so these faults stay invisible.
    "refused": refused,
    "reply lost": reply_lost,
    "late": partial(late, SHORT_S),
    "late, in the next attempt": partial(late, NEXT_S + 1.0),
    "delivered twice": twice,
}
ANSWERS: dict[str, Fault] = {
    "500 before": error_before,
    "500 after": error_after,
    "garbled": garbled,
}
PROCESSES: dict[str, Fault] = {
    "server killed": server_killed,
    "server killed after it": server_killed_after,
    "server stopped": partial(server_stopped, SHORT_S),
    "server stopped for more than a lease": partial(server_stopped, LONG_S),
    "trainer killed": trainer_killed,
    "trainer killed after it": trainer_killed_after,
    "trainer stopped": partial(trainer_stopped, SHORT_S),
    "trainer stopped for more than a lease": partial(trainer_stopped, LONG_S),
}
PARTITIONS: dict[str, Fault] = {
    f"partition {name}{length}": partial(parted, ways, for_s)
    for name, ways in {"to it": "to", "from it": "from", "both ways": "to from"}.items()
    for length, for_s in {"": SHORT_S, ", longer than a lease": LONG_S}.items()
}
FAULTS = CONNECTIONS | ANSWERS | PROCESSES | PARTITIONS
