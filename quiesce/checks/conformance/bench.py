"""The fixture of one conformance test: an engine that drives the participant under test."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, NoReturn

import pytest
from attrs import evolve

from quiesce.checks.conformance import rules
from quiesce.checks.conformance.plugin import ConformanceBase, run_by
from quiesce.fsm.ports import participant
from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    Anchor,
    InvariantError,
    Refused,
    Saved,
    SaveOutcome,
    Skipped,
    SkipReason,
    Unavailable,
)
from quiesce.fsm.ports.participant import Participant, check, overridden_hook
from quiesce.fsm.ports.store import Store
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.running.locks import PARTICIPANT_THREAD
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.memory.store import MemoryDisk, MemoryStore
from quiesce.util.errors import QuiesceError

Action = Callable[[], Awaitable[Any]]
ANCHOR = Anchor(0, "the weights of a test")
CUT_RUNNING = SkipReason.PREVIOUS_CUT_RUNNING
POLLS, UNDER_HOLD_S = 100, 0.1


# -- injecting faults ------------------------------------------------------------------------------
# A test can run an action before or after a hook, lose its response, drop a message, deliver it
# twice, or keep it to deliver it late.


HOOKS = tuple(hook for hook in participant.HOOKS if hook != "describe")


class FaultProxy(Participant):
    """A proxy that forwards hook calls to `inner`.

    `make_proxy` overrides exactly the hooks that `inner` overrides, so that the engine treats both
    alike. `seen` has the last argument of each hook.
    """

    def __init__(self, inner: Participant) -> None:
        self.inner = inner
        self.name, self.format_version = inner.name, inner.format_version
        self.called_by, self.calls = inner.called_by, inner.calls
        self.restore_step = inner.restore_step
        self.before: dict[str, Action] = {}
        self.after: dict[str, Action] = {}
        self.drop: set[str] = set()  # hooks that succeed without being forwarded
        self.twice: set[str] = set()
        self.seen: dict[str, Any] = {}

    async def describe(self) -> Mapping[str, Any]:
        """Return the settings that the participant under test reports for a snapshot."""
        return await self.inner.describe()

    def has(self, hook: str) -> bool:
        """Return whether the participant under test implements this hook."""
        return overridden_hook(self.inner, hook) is not None

    @property
    def writes_in(self) -> str:
        """The hook in which the participant captures its state."""
        return "cut" if self.has("cut") else "commit"

    async def forward(self, hook: str, argument: Any) -> Any:
        """Forward a hook call to the participant, applying the faults set for that hook."""
        self.seen[hook] = argument
        if hook in self.before:
            await self.before[hook]()
        if hook in self.drop:
            return None
        response = await getattr(self.inner, hook)(argument)
        if hook in self.twice:
            await getattr(self.inner, hook)(argument)
        if hook in self.after:
            await self.after[hook]()
        return response


def make_proxy(inner: Participant) -> FaultProxy:
    """Return a fault-injecting proxy that has exactly the hooks that `inner` implements."""
    hooks = {
        hook: _forwarding_hook(hook) for hook in HOOKS if overridden_hook(inner, hook) is not None
    }
    proxy: FaultProxy = type("Relay", (FaultProxy,), hooks)(inner)
    return proxy


class PeerParticipant(Participant):
    """A second participant in the snapshot, whose hooks run the actions in `at`.

    It declares that the participant under test calls it, so the engine pauses it after that one.
    """

    name = "witness"

    def __init__(self, caller: str) -> None:
        self.called_by = frozenset({caller})
        self.at: dict[str, Action] = {}

    async def forward(self, hook: str, _: Any) -> None:
        """Run the action that the test registered for this hook, if any."""
        if hook in self.at:
            await self.at[hook]()


def _forwarding_hook(hook: str) -> Callable[[FaultProxy | PeerParticipant, Any], Awaitable[Any]]:
    """Return a hook method that delegates to `self.forward`."""

    async def pass_on(self: FaultProxy | PeerParticipant, argument: Any) -> Any:
        """Delegate this hook's call to `self.forward`."""
        return await self.forward(hook, argument)

    return pass_on


for _hook in ("pause", "prepare", "drain", "commit", "cut", "fence", "restore", "reconcile"):
    setattr(PeerParticipant, _hook, _forwarding_hook(_hook))


# -- driving the participant -----------------------------------------------------------------------


class Bench:
    """One trainer's engine with the participant under test. Create it with `Benches`.

    Args:
        first: The bench that began the restore that this one finishes. Its stand-in participants
            are reused, because they represent servers that both processes reach.
        instance: The second process's instance of the participant, for such a restore.
    """

    def __init__(
        self,
        plugin: ConformanceBase,
        participant: Any,
        store: Store,
        first: Bench | None = None,
        instance: Any = None,
        **config: Any,
    ) -> None:
        self.plugin, self.participant, self.store = plugin, participant, store
        _assert_valid(participant)
        self.proxy, self.peer = (
            make_proxy(instance or participant),
            PeerParticipant(participant.name),
        )
        self.others: Iterable[Participant] = (
            list(plugin.others(participant)) if first is None else first.others
        )
        self.engine = SnapshotEngine(
            evolve(plugin.config, resume_attempts=1, **config),
            store,
            [self.proxy, self.peer, *self.others],
            barrier=plugin.barrier(participant),
            anchor=lambda: ANCHOR,
        )

    # -- the engine ----------------------------------------------------------------------------

    async def save(self) -> SaveOutcome:
        """Attempt a save, retrying while a thread of the previous save is still running."""
        while True:
            try:
                outcome = await self.engine.save()
            except InvariantError as bug:
                _fail_on_bug(bug)
            if not isinstance(outcome, Skipped) or outcome.reason is not CUT_RUNNING:
                return _check_json_values(outcome)
            rules.CANCELLED.must(outcome.detail == PARTICIPANT_THREAD, outcome.detail)
            # Wait for the thread that a cancelled hook left running. `limit_s` bounds this loop.
            await asyncio.sleep(0.01)

    async def saved(self) -> Saved:
        """Save, and fail the test unless the save succeeds and every participant is released."""
        outcome = await self.save()
        rules.SAVES.must(isinstance(outcome, Saved), outcome)
        assert isinstance(outcome, Saved)
        rules.CONFIRMED.must(outcome.unreleased == {}, outcome.unreleased)
        return outcome

    async def restore(self, **options: Any) -> Any:
        """Restore, passing on the engine's errors. An InvariantError fails the test instead."""
        try:
            return await self.engine.restore(**options)
        except InvariantError as bug:
            _fail_on_bug(bug)

    async def restored(self, rule: rules.ConformanceRule = rules.RESTORES, **options: Any) -> Any:
        """Restore, and report a failure as a violation of `rule`."""
        try:
            return await self.restore(**options)
        except QuiesceError as error:
            rule.must(False, error)
            raise

    # -- the participant -----------------------------------------------------------------------

    async def work(self, number: int) -> None:
        """Change the participant's state as a rollout would, differently for each number."""
        await self.plugin.work(self.participant, number)

    async def observe(self) -> Any:
        """Return the participant's state that a restore must bring back."""
        return await self.plugin.observe(self.participant)

    async def is_held(self) -> bool:
        """Return whether the participant is paused and blocking work."""
        return await self.plugin.is_held(self.participant)

    async def assert_running(self, number: int) -> None:
        """Assert that the participant is not paused, and that `work(number)` changes its state."""
        rules.RELEASED.must(not await self.is_held())
        before = await self.observe()
        try:
            async with asyncio.timeout(self.plugin.limit_s / 2):
                await self.work(number)
        except (Refused, TimeoutError) as error:
            rules.KEEPS_WORKING.must(False, repr(error))
        rules.KEEPS_WORKING.must(await self.observe() != before)

    async def assert_state(self, rule: rules.ConformanceRule, wanted: Any) -> None:
        """Report a violation of `rule` unless the participant's state equals `wanted`."""
        got = await self.observe()
        rule.must(got == wanted, rules.describe_difference(got, wanted))

    async def becomes_free(self) -> bool:
        """Return whether the participant's pause ends within about ten times its timeout."""
        for _ in range(POLLS):
            if not await self.is_held():
                return True
            await asyncio.sleep(self.engine.config.lease_s / 10)
        return False

    async def work_while_paused(self, number: int) -> asyncio.Task[None]:
        """Start some work, and give it time to change the state if the pause fails to block it."""

        async def attempted() -> None:
            """Do the work, ignoring a refusal by the paused participant."""
            try:
                await self.work(number)
            except Refused:
                return

        task = asyncio.create_task(attempted())
        await asyncio.wait({task}, timeout=UNDER_HOLD_S)
        return task


class Benches:
    """Creates and closes a test's engines and participants, which share one snapshot folder."""

    def __init__(self, plugin: ConformanceBase, *, on_disk: bool) -> None:
        self._plugin = plugin
        self._disk = None if on_disk else MemoryDisk()
        self._engine: SnapshotEngine | None = None
        self._participant: Any = None

    async def start(self, **config: Any) -> Bench:
        """Create a new participant, and return a bench whose engine has these settings."""
        self._participant = await self._plugin.make()
        return self._bench(**config)

    async def replace(self, **config: Any) -> Bench:
        """Simulate a crash of the trainer and the participant, which both restart without state."""
        await self._close_engine()
        dead, self._participant = self._participant, None
        self._participant = await self._plugin.crash_and_replace(dead)
        return self._bench(**config)

    async def restart(self, **config: Any) -> Bench:
        """Simulate a restart of the trainer while the participant keeps running."""
        await self._close_engine()
        return self._bench(**config)

    async def split_restore(self, bench: Bench, **config: Any) -> tuple[Bench, RestoreToken]:
        """Begin a restore, then close its engine so that another process must finish the restore.

        Return a new `Bench` that acts as that process, and the token for continuing the restore.
        """
        token = await bench.restored(until="gym_restored")
        await self._close_engine()
        instance = await self._plugin.in_another_process(self._participant)
        return self._bench(first=bench, instance=instance, **config), token

    async def close(self) -> None:
        """Close the current engine and the participant under test."""
        await self._close_engine()
        if self._participant is not None:
            await self._plugin.close(self._participant)

    def _bench(self, **how: Any) -> Bench:
        """Pair the current participant with a new engine. `how` has extra arguments of `Bench`."""
        bench = Bench(self._plugin, self._participant, self._store(), **how)
        self._engine = bench.engine
        return bench

    def _store(self) -> Store:
        """Return a new store on the test's snapshot root, on disk or in memory."""
        return FolderStore(self._plugin.root) if self._disk is None else MemoryStore(self._disk)

    async def _close_engine(self) -> None:
        engine, self._engine = self._engine, None
        if engine is not None:
            await engine.close()


@asynccontextmanager
async def _benches(plugin: ConformanceBase, on_disk: bool) -> AsyncIterator[Benches]:
    """Yield a factory of test engines and participants, and close them after the test."""
    benches = Benches(plugin, on_disk=on_disk)
    try:
        yield benches
    finally:
        await benches.close()


def run(
    plugin: ConformanceBase, main: Callable[[Benches], Awaitable[None]], *, on_disk: bool = False
) -> None:
    """Run one test.

    A broken rule is reported without a traceback, which would show only the suite's own code.

    Args:
        on_disk: Use the real clock and a real folder, even if the plugin sets `virtual_time`.
    """
    real = on_disk or not plugin.virtual_time

    async def run_test() -> None:
        """Run the test with new benches, and close them afterwards."""
        async with _benches(plugin, real) as benches:
            await main(benches)

    violation = None
    try:
        plugin.run(run_test(), virtual=not real)
    except rules.ConformanceFailure as broken:
        violation = str(broken)
    if violation is not None:
        pytest.fail(violation, pytrace=False)


on_bench, on_disk = run_by(run), run_by(partial(run, on_disk=True))


# -- faults ------------------------------------------------------------------------------------


async def refuse() -> None:
    """Raise `Refused`, to simulate a participant that rejects a step."""
    raise Refused("told_to", "the conformance suite makes this step fail on purpose")


async def lose() -> None:
    """Raise `Unavailable`, to simulate a lost message or response."""
    raise Unavailable("the conformance suite simulates the loss of this message or its response")


def _check_json_values(outcome: SaveOutcome) -> SaveOutcome:
    """Return the outcome, but fail the test if the save aborted on a value that is not JSON."""
    bad = isinstance(outcome, Aborted) and outcome.reason is AbortReason.BAD_VALUE
    rules.VALUES.must(not bad, outcome)
    return outcome


def _assert_valid(participant: Any) -> None:
    """Fail the test if the engine would reject this participant as invalid."""
    try:
        check(participant)
    except ValueError as error:
        rules.REFUSED.must(False, error)


def _fail_on_bug(bug: InvariantError) -> NoReturn:
    """Fail the test because a hook raised an unexpected kind of exception."""
    rules.ERRORS.must(False, f"{bug}: {bug.__cause__!r}")
    raise bug
