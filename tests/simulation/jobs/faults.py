"""What goes wrong during a job. Each function returns when its fault is over."""

from __future__ import annotations

import asyncio
import signal
from functools import partial

from tests.harness.processes import Process
from tests.simulation.cases import Event
from tests.simulation.jobs.machine import Machine
from tests.simulation.jobs.outages import Outage
from tests.simulation.story import now_s
from tests.simulation.trainer import until_death

GRACE_S = 30.0
MODEL_START_S = 5.0
ON_DISK = -2  # the version of the weights that a model server starts with


async def crash(machine: Machine, _: Event) -> None:
    machine.trainer.kill()


async def preempt(machine: Machine, _: Event) -> None:
    """Send SIGTERM, and SIGKILL after the grace period."""
    trainer = machine.trainer
    if trainer.state != "dead" and callable(signal.getsignal(signal.SIGTERM)):
        signal.raise_signal(signal.SIGTERM)
        await until_death(trainer, asyncio.sleep(GRACE_S))
    trainer.kill()


async def crash_and_expire(machine: Machine, event: Event) -> None:
    await crash(machine, event)
    machine.service.expire()


async def preempt_and_expire(machine: Machine, event: Event) -> None:
    await preempt(machine, event)
    machine.service.expire()


async def kill_server(machine: Machine, event: Event) -> Process:
    victim = _server(machine, event)
    victim.kill()
    return victim


async def block_server(machine: Machine, event: Event) -> None:
    # A blocked agent or tool would exceed a time limit without quiesce too.
    service = "policy" if machine.case.setup.has_time_limit else ""
    await _block(_server(machine, event, service), event.for_s)


async def block_trainer(machine: Machine, event: Event) -> None:
    await _block(machine.trainer, event.for_s)


def _server(machine: Machine, event: Event, service: str = "") -> Process:
    names = [name for name in machine.servers if name.startswith(service)]
    name = names[event.pick % len(names)]
    machine.story.tell(f"it hits {name}")
    return machine.wire.hosts[name].process


async def _block(process: Process, for_s: float) -> None:
    process.stop()
    await asyncio.sleep(for_s)
    process.go_on()


async def _refuse(server: str, error: str, machine: Machine, event: Event) -> None:
    machine.outages.append(Outage(server, error, now_s(), now_s() + event.for_s))
    await asyncio.sleep(event.for_s)


async def _restart_model(machine: Machine, event: Event) -> None:
    setup = machine.case.setup
    # A fork follows its step, when the job may no longer push. A judge there would be held too.
    if setup.entry == "run" or setup.forks or setup.judge == "on_policy_server":
        return
    if any(it.kind == "block_server" for it in machine.case.events):
        return  # A policy server that is blocked throughout cannot notice it.
    down_s = max(event.for_s, MODEL_START_S)
    machine.outages.append(Outage("policy", "restart", now_s(), now_s() + down_s))
    await asyncio.sleep(down_s)
    machine.provider.version = ON_DISK


OF_PROVIDERS = {
    "model_restart": _restart_model,
    "rate_limit": partial(_refuse, "policy", "rate_limit"),
    "model_outage": partial(_refuse, "policy", "outage"),
    "no_credit": partial(_refuse, "policy", "no_credit"),
    "judge_outage": partial(_refuse, "judge", "outage"),
    "judge_overload": partial(_refuse, "judge", "overload"),
    "model_broken": partial(_refuse, "policy", "500"),
    "model_unreachable": partial(_refuse, "policy", "unreachable"),
    "judge_broken": partial(_refuse, "judge", "500"),
    "judge_unreachable": partial(_refuse, "judge", "unreachable"),
    "tool_broken": partial(_refuse, "tool", "502"),
    "tool_unreachable": partial(_refuse, "tool", "unreachable"),
    "tool_reports_outage": partial(_refuse, "tool", "reported"),
}
KILLS = {
    it.__name__: it for it in (crash, preempt, crash_and_expire, preempt_and_expire, kill_server)
}
ALL = KILLS | OF_PROVIDERS | {it.__name__: it for it in (block_server, block_trainer)}
