"""The events of a job. Faults act from outside, and operations run in the trainer's process."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from msgspec import structs

from quiesce import InvariantError, Refused
from tests.simulation.cases import Event
from tests.simulation.cluster import TRAINER
from tests.simulation.model import GIVEN
from tests.simulation.story import now_s

if TYPE_CHECKING:
    from tests.simulation.job import SimulatedJob

FAULTS, OPERATIONS = {}, {}


def fault(function):
    return FAULTS.setdefault(function.__name__, function)


def operation(function):
    return OPERATIONS.setdefault(function.__name__, function)


@fault
async def restart(job: SimulatedJob, event: Event) -> None:
    job.cluster.start(job.server(event.server))


@fault
async def replace_host(job: SimulatedJob, event: Event) -> None:
    """Replace a host that lost power and so closed none of its connections.

    TCP keepalive ends the agents' connections within 5 s. The trainer's connections stay open
    for a minute, as they may behind a proxy.
    """
    host = job.cluster.wire.hosts[name := job.server(event.server)]
    if host.process.state != "dead":
        host.process.at_death.remove(host._hang_up)
    job.cluster.start(name)
    await asyncio.sleep(60 if name.startswith("agent") else 5)
    host._hang_up()


@fault
async def kill(job: SimulatedJob, event: Event) -> None:
    cluster, name = job.cluster, job.server(event.server)
    (process := cluster.process(name)).kill()
    cluster.note_trouble(name)
    if event.for_s:
        await asyncio.sleep(event.for_s)
        if name in cluster.setup.servers and cluster.process(name) is process:
            job.story.tell(f"{name} is started again")
            cluster.start(name)


@fault
async def freeze(job: SimulatedJob, event: Event) -> None:
    (process := job.cluster.process(name := job.server(event.server))).stop()
    job.cluster.note_trouble(name)
    await asyncio.sleep(event.for_s)
    job.story.tell(f"{name} wakes up")
    process.go_on()
    job.cluster.note_trouble(name)


@fault
async def isolate(job: SimulatedJob, event: Event) -> None:
    name, others = job.server(event.server), [TRAINER, *job.cluster.setup.servers]
    links = [link for other in others for link in ((name, other), (other, name))]
    await _partition(job, [name], links, event.for_s)


@fault
async def partition(job: SimulatedJob, event: Event) -> None:
    """Partition two hosts, in one direction or in both."""
    one, other = job.server(event.server), job.server(event.other)
    links = [[(one, other)], [(other, one)], [(one, other), (other, one)]][event.pick % 3]
    await _partition(job, [one, other], links, event.for_s)


async def _partition(job: SimulatedJob, names, links, for_s: float) -> None:
    job.cluster.note_trouble(*names)
    await job.cluster.wire.partition(links, for_s)
    job.story.tell(f"the partition of {names} has healed")
    job.cluster.note_trouble(*names)


@fault
async def slow_tool(job: SimulatedJob, event: Event) -> None:
    job.cluster.tool_delays_s.append(event.for_s)


@fault
async def crash(job: SimulatedJob, event: Event) -> None:
    job.restart_trainer(event.for_s, **({} if event.pick % 4 else job.older_snapshot(event.pick)))


@fault
async def crash_all(job: SimulatedJob, event: Event) -> None:
    """Restart the trainer and all servers, sometimes with different numbers of replicas."""
    cluster = job.cluster
    job.restart_trainer(event.for_s)
    cluster.kill_all()
    if event.pick % 2:
        counts = {"agents": event.pick % 3 + 1, "policies": event.pick // 6 + 1, "tools": 2}
        cluster.setup = structs.replace(cluster.setup, **counts)
    for name in cluster.setup.servers:
        cluster.start(name)


@fault
async def go_back(job: SimulatedJob, event: Event) -> None:
    """Restore an older snapshot in the same process."""
    if job.trainer.is_ready and (choice := job.older_snapshot(event.pick)):
        job.restore_in_place(choice)


@operation
async def save(job: SimulatedJob, _: Event) -> None:
    await job.trainer.engine.save()


@operation
async def save_before(job: SimulatedJob, event: Event) -> None:
    began_s = now_s()
    outcome = await job.trainer.engine.save_before(event.for_s)
    job.watch.check_last_save(outcome, began_s, event.for_s)


@operation
async def update(job: SimulatedJob, event: Event) -> None:
    await job.trainer.update(event.for_s)


@operation
async def hand_over(job: SimulatedJob, event: Event) -> None:
    process = job.cluster.process(name := job.server(event.server))
    job.cluster.note_trouble(name)
    try:
        await job.trainer.engine.hand_over(name, seconds=event.for_s)
    except ValueError as error:
        if "No other replica" not in str(error):
            raise
        return
    job.story.counts["hand-overs"] += 1
    job.cluster.handed_over.add(process)
    if job.cluster.process(name) is process:  # Its machine shuts down and comes back later.
        job.schedule(Event(1, "kill", server=name, for_s=10 * (event.pick + 1)))


@operation
async def drop(job: SimulatedJob, event: Event) -> None:
    rl, put_back = job.trainer.rl, bool(event.pick % 2)
    entries = [it for it in rl.ledger.entries() if it.state in ("reserved", "dispatched", "sealed")]
    if entries:
        entry = entries[event.pick % len(entries)]
        if not put_back and "f" not in entry.group:
            job.unwanted.add(entry.prompt)
        try:
            await rl.drop(entry.group, "unwanted", put_back=put_back)
        except InvariantError as error:
            if "is claimed" not in str(error):
                raise
            job.story.meet_limit("a step claimed the group before its drop", entry.group)


@operation
async def fork(job: SimulatedJob, event: Event) -> None:
    rl, live = job.trainer.rl, sorted(job.trainer.rl.ledger.sent())
    if not live or job.cluster.setup.style == "program":
        return
    try:
        parent = await rl.history(live[event.pick % len(live)])
        job.story.counts["actions given"] += (is_given := event.pick % 4 == 0)
        actions = [str(GIVEN + job.story.counts["actions given"]), None] if is_given else None
        await rl.fork(parent, max(0, parent.turns - event.pick % 3), actions=actions)
    except (Refused, ValueError) as error:
        job.story.tell(f"no fork: {error}")
    else:
        job.story.counts["forks"] += 1
