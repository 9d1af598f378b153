"""Implements `check_loop`.

The loop first runs without interruption. Then, for each turn, it is saved at that turn, restored
into new servers and finished. Each restored run must match the uninterrupted one.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

from attrs import define, field, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.agent.server import Loop
from quiesce.participants.testing.differences import difference, first_difference
from quiesce.participants.testing.in_process import started
from quiesce.participants.testing.loop_check.model import Model, ScriptedModel
from quiesce.participants.testing.loop_check.observed import (
    ObservedAgent,
    Trace,
    TracedCall,
    counted,
)
from quiesce.participants.testing.loop_check.report import (
    EXACT,
    STARTED_OVER,
    WRONG,
    Cut,
    LoopReport,
)
from quiesce.participants.testing.loop_check.servers import MakeResource, Servers
from quiesce.participants.testing.loop_check.steady import SteadyLoop
from quiesce.participants.testing.one_rollout import (
    RESTORED,
    ROLLOUT,
    SAVED,
    TIMED,
    OneRollout,
    Reports,
)
from quiesce.participants.testing.steady_requests import steady


def check_loop(
    loop: Loop,
    task: dict[str, Any] | None = None,
    *,
    model: Model,
    servers: Sequence[MakeResource] = (),
    may_start_over: bool = False,
    depends_on_time: bool = False,
    limit_s: float = 60.0,
) -> LoopReport:
    """Test that an agent loop continues after a restore as if nothing had happened.

    The loop runs to its end once. Then, for each model call, it is saved at that call, restored
    into new servers and finished. The result, the calls and the tools' effects must equal those of
    the first run.

    Args:
        loop: The loop, as `AgentServer` takes it.
        task: The task to give it.
        model: The model's replies in order, each a text, one or more `ToolCall`s, a complete reply
            as a dict, or an `httpx.Response`. It may also be a function of the request and the
            call's number, which starts at 1.
        servers: For each resource server that the loop calls, a function that creates it from a
            snapshot root and a token.
        may_start_over: Accept restores that make the rollout start over.
        depends_on_time: Set it if the loop behaves differently when a reply takes longer. Then only
            what it did before the save is compared.
        limit_s: The time limit of each run.

    Returns:
        The report, with a verdict for each restore.

    Raises:
        AssertionError: A restored run is wrong or starts over, the loop never calls the model, or
            it fails by itself. The message has the report.
    """
    made = [steady(make) for make in servers]
    check = LoopCheck(loop, task or {}, model, made, depends_on_time, limit_s)
    report = check.run()
    failed = not report.cuts or report.count(WRONG)
    if failed or (report.count(STARTED_OVER) and not may_start_over):
        raise AssertionError(str(report) if report.cuts else f"{report.loop} never asks the model")
    return report


@frozen
class Whole:
    """The reply, trace and side effects of a run from its start to its end."""

    reply: wire.RunReply
    trace: Trace
    effects: list[TracedCall]


class ServerSet(OneRollout):
    """A new set of servers for one run, with its trace and the trainer's side of the protocol."""

    def __init__(self, check: LoopCheck, folder: Path, model: ScriptedModel) -> None:
        folder.mkdir(exist_ok=True)
        made = Servers(
            folder, check.loop, model, MemoryDataPlane(), check.resources, kind=ObservedAgent
        )
        assert isinstance(made.agent, ObservedAgent)
        self.agent, self.trace, self.effects = made.agent, made.agent.trace, made.agent.effects
        self._environments = made.environments
        for server in made.environments:
            server.inner = counted(server.name, server.inner, self.effects)
        super().__init__(folder, check.task, made.agent, (made.policy, *made.environments))
        self._apps = contextlib.AsyncExitStack()

    async def begin(self) -> Self:
        """Run the startup of the resource servers' apps, and return this object."""
        for server in self._environments:
            await self._apps.enter_async_context(started(server.app))
        return self

    async def over(self) -> None:
        """Retire the rollout and stop the apps, which may keep sessions in module globals."""
        retire = wire.Retire(incarnation=RESTORED.incarnation, rollouts=(ROLLOUT,))
        for server in self.client.of("resource"):
            await self.client.tell(server, wire.RETIRE, retire, timeout_s=30.0)
        await self._apps.aclose()

    async def save(self, model: ScriptedModel) -> Reports:
        """Save during a model call, which gets its response once the agent server has closed."""
        closing = wire.Prepare(fence=SAVED, lease_s=60.0, straggler="start_over", **TIMED)
        # Close first, so that the loop's concurrent work gets no further than in an uninterrupted
        # run.
        await self.agent.gate.prepare(closing)
        model.open.set()
        return await self.commit(closing)

    def why_not_saved(self, saved: Reports) -> str:
        """Return why the rollout would start over, or "" if it was saved."""
        for name, report in saved.items():
            for restart in report.restarts:
                why = self.agent.what_no_journal_can_repeat() if name == self.agent.name else ""
                return f"{restart.reason} ({why or f'says the {name} server'})"
        return ""

    async def end(self, running: asyncio.Task[wire.RunReply]) -> None:
        """Discard the rollout that was just saved, resume the servers, and shut them down."""
        await self.actor.retire([ROLLOUT], incarnation=SAVED.incarnation, timeout_s=30.0)
        await asyncio.gather(running, return_exceptions=True)
        await self.actor.resume_checkpoint(wire.Release(fence=SAVED, **TIMED))
        await self.over()


@define
class LoopCheck:
    """The implementation of `check_loop`. `event_loop` creates the event loop for all runs."""

    loop: Loop
    task: dict[str, Any]
    model: Model
    resources: Sequence[MakeResource]
    depends_on_time: bool = False
    limit_s: float = 60.0
    event_loop: Callable[[], asyncio.AbstractEventLoop] = field(default=SteadyLoop)

    def run(self) -> LoopReport:
        """Return the report of all restores. Raise AssertionError if the loop fails by itself."""
        with (
            tempfile.TemporaryDirectory(prefix="quiesce-loop-") as folder,
            asyncio.Runner(loop_factory=self.event_loop) as runner,
        ):
            return runner.run(self._every_cut(Path(folder)))

    async def _every_cut(self, folder: Path) -> LoopReport:
        """Run the loop uninterrupted, then test a save and restore at each model call."""
        name = getattr(self.loop, "__name__", type(self.loop).__name__)
        model = ScriptedModel(self.model)
        life = await ServerSet(self, folder / "whole", model).begin()
        async with asyncio.timeout(self.limit_s):
            reply = await life.run(0, expect="fresh")
        await life.over()
        problem = model.problem or reply.error
        assert problem is None, f"{name} fails, and nobody saved it: {problem}"
        whole = Whole(reply, life.trace, life.effects)
        turns = range(1, model.asked + 1)
        cuts = [await self._cut(folder / str(turn), turn, whole) for turn in turns]
        (policy,), status = life.client.of("policy"), wire.Control(fence=SAVED, **TIMED)
        counts = (await life.client.operate("status", policy, status)).counts
        return LoopReport(name, tuple(filter(None, cuts)), counts["rows_without_tokens"])

    async def _cut(self, folder: Path, turn: int, whole: Whole) -> Cut | None:
        """Save and restore at this turn. Return None if a time-dependent loop ended before it."""
        try:
            async with asyncio.timeout(2 * self.limit_s):
                return await self._cut_at(folder, turn, whole)
        except TimeoutError:
            return Cut(turn, WRONG, f"it did not end within {2 * self.limit_s:g} s")
        except Refused as refusal:
            return Cut(turn, WRONG, f"it is not saved or restored: {refusal}")

    async def _cut_at(self, folder: Path, turn: int, whole: Whole) -> Cut | None:
        """Save at this model call, restore into new servers, and compare the run with `whole`."""
        model = ScriptedModel(self.model, hold_from=turn)
        first = await ServerSet(self, folder, model).begin()
        running = first.run(0, expect="fresh")
        reached = asyncio.create_task(model.reached.wait())
        await asyncio.wait({running, reached}, return_when=asyncio.FIRST_COMPLETED)
        if not reached.done():
            reached.cancel()
            await first.over()
            return self._ended_early(turn, await running)
        saved = await first.save(model)
        trace, effects = list(first.trace), list(first.effects)
        why = first.why_not_saved(saved)
        await first.end(running)
        if why:
            return Cut(turn, STARTED_OVER, why)
        second = await ServerSet(self, folder, model).begin()
        await second.restore(saved)
        try:
            reply = await second.go_on(saved)
        except Refused as refusal:
            return Cut(turn, STARTED_OVER, _refusal(refusal, trace, second.trace))
        finally:
            await second.over()
        again = Whole(reply, second.trace, effects + second.effects)
        if saved[second.agent.name].finished:
            again.trace[:] = trace
        problem = _not_heard_again(trace, again) or self._describe_difference(whole, again)
        return Cut(turn, WRONG if problem else EXACT, problem)

    def _ended_early(self, turn: int, reply: wire.RunReply) -> Cut | None:
        """Return "wrong" for a loop that ended before `turn`, or None if it depends on time."""
        if self.depends_on_time:
            return None
        end = f"failed: {reply.error}" if reply.error else f"said {reply.result!r}"
        return Cut(turn, WRONG, f"nobody saved it yet, and it {end}, unlike the first time")

    def _describe_difference(self, whole: Whole, again: Whole) -> str:
        """Describe how the restored run differs from the uninterrupted one, or return ""."""
        if again.reply.error is not None:
            return f"the restored loop failed: {again.reply.error}"
        asked = _calls_in(again.trace)
        if self.depends_on_time:
            return _done_unasked(again.effects, asked)
        return (
            _first_other_call("call", _calls_in(whole.trace), asked)
            or _first_other_call("effect", whole.effects, again.effects)
            or difference(again.reply.result, whole.reply.result, "result")
        )


def _calls_in(trace: Trace) -> list[TracedCall]:
    return [event for event in trace if isinstance(event, TracedCall)]


def _not_heard_again(trace: Trace, again: Whole) -> str:
    """Describe the first replayed event that differs from the trace before the save, if any."""
    found = first_difference(trace, again.trace[: len(trace)])
    return "" if found is None else f"replayed, event {found[0] + 1} is {found[2]}, not {found[1]}"


def _done_unasked(effects: Sequence[TracedCall], asked: Sequence[TracedCall]) -> str:
    """Describe a call that was executed more often than the loop made it, or return ""."""
    left = list(asked)
    for effect in effects:
        if effect not in left:
            return f"{effect.what} was done once more than the loop asked for: {effect.body}"
        left.remove(effect)
    return ""


def _first_other_call(kind: str, before: Sequence[TracedCall], after: Sequence[TracedCall]) -> str:
    """Describe the first call that differs between the two lists, or return ""."""
    found = first_difference(before, after)
    if found is None:
        return ""
    at, expected, made = found
    if expected is None or made is None or expected.what != made.what:
        names = [call.what if call else "missing" for call in (made, expected)]
        return f"{kind} {at + 1} is {names[0]}, not {names[1]}"
    return f"{kind} {at + 1}, {expected.what}: {difference(made.body, expected.body, 'body')}"


def _refusal(refusal: Refused, trace: Trace, again: Trace) -> str:
    """Describe why the rollout could not continue, naming the call that differed."""
    made = _calls_in(again)
    other = _first_other_call("call", _calls_in(trace)[: len(made)], made)
    return f"{refusal.code}: {other or refusal.detail}"
