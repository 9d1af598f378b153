"""Runs the user's program to its end, as a scheduler does that starts it again after each fault."""

from __future__ import annotations

import asyncio
import math
import signal

from attrs import define, field

from quiesce import JobError, Refused
from tests.harness.processes import Process
from tests.simulation.cases import Event
from tests.simulation.jobs import faults
from tests.simulation.jobs.machine import Killed, Machine
from tests.simulation.jobs.outages import PROBE_LAG_S
from tests.simulation.jobs.plain import play_plain
from tests.simulation.jobs.programs import Record, new_job, quiesce_run, train
from tests.simulation.jobs.provider import MAX_BAD_SAMPLES
from tests.simulation.model import MODEL_S
from tests.simulation.story import now_s

RESTART_S = 2.0
TIMEOUT_MARGIN_S = 3.0
PATIENCE_S = 400.0  # This outlasts a save that waits for its default deadline.


@define
class Fault:
    """An injected fault. It has a `victim` if it has killed only one server."""

    kind: str
    began_s: float
    ended_s: float = math.inf
    victim: Process | None = None


@define
class Execution:
    """One case, played with or without quiesce.

    Attributes:
        took_s: None unless the program has finished.
    """

    machine: Machine
    record: Record = field(factory=Record)
    faults: list[Fault] = field(factory=list)
    took_s: float | None = None

    def without_quiesce(self) -> None:
        """Play the case without its faults."""
        self.machine.execute(lambda: asyncio.run(play_plain(self.machine, self.record)))
        self.took_s = self.machine.loop.time()

    def with_quiesce(self, plain_s: float) -> None:
        """Play the case, which takes `plain_s` without quiesce if all samples are good."""
        machine = self.machine
        setup = machine.case.setup
        plain_s += MAX_BAD_SAMPLES * setup.flaw_s * (1 + setup.queued_calls)
        if setup.flaw == "judge_500":
            plain_s += 2 * MODEL_S  # The second judge may have to answer both questions again.

        def program() -> None:
            if setup.entry == "run":
                margin_s = TIMEOUT_MARGIN_S + setup.queued_calls * MODEL_S
                quiesce_run(machine, self.record, plain_s + margin_s)
            else:
                asyncio.run(train(new_job(machine), machine, self.record))

        injections = [machine.start(self._inject(event)) for event in machine.case.events]
        watchdog = machine.start(self._give_up((3 + len(injections)) * plain_s + PATIENCE_S))
        while self.took_s is None and not watchdog.done():
            started_s = machine.loop.time()
            try:
                machine.execute(program)
                self.took_s = machine.loop.time()
            except (Exception, SystemExit, Killed) as error:  # noqa: BLE001  The oracle judges it.
                if not machine.wait_for(self._may_restart(error, started_s)):
                    break
        for injection in filter(asyncio.Task.done, injections):
            injection.result()

    async def _may_restart(self, error: BaseException, started_s: float) -> bool:
        """Wait until the program can start again, or return False if it had no reason to stop."""
        story = self.machine.story
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        story.tell(f"the program ends with {error!r}")
        # Only `quiesce run` may stop early for an outage. Neither can wait for credit.
        reasons = faults.OF_PROVIDERS if self.machine.case.setup.entry == "run" else ["no_credit"]
        outages = [
            it for it in self.faults if it.kind in reasons and it.ended_s + PROBE_LAG_S > started_s
        ]
        was_signalled = isinstance(error, Killed) or error.args[:1] == (128 + signal.SIGTERM,)
        has_given_up = outages and isinstance(error, JobError | Refused | SystemExit)
        if not was_signalled and not has_given_up:
            story.fail(f"the program stops: {type(error).__name__}", error)
            return False
        if not was_signalled:  # It has stopped as it does for a preemption, and at the same cost.
            self.faults.append(Fault("preempt", now_s(), now_s()))
        await asyncio.sleep(RESTART_S)
        return True

    async def _inject(self, event: Event) -> None:
        await self.machine.wire.until_due(event)
        self.machine.story.tell(f"EVENT {event}")
        self.machine.story.counts["events"] += 1
        self.faults.append(fault := Fault(event.kind, now_s()))
        fault.victim = await faults.ALL[event.kind](self.machine, event)
        fault.ended_s = now_s()

    async def _give_up(self, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self.machine.story.fail("the job does not end", f"It still runs after {after_s:.0f} s.")
        self.machine.trainer.kill()
