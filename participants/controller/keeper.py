"""The controller's state, and how it is changed, saved and restored."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Anchor, InvariantError
from quiesce.participants.controller import restoring
from quiesce.participants.controller.acks import AckOutbox
from quiesce.participants.controller.anchors import AnchorCheck
from quiesce.participants.controller.costs import Costs
from quiesce.participants.controller.dispatch import Bell, DispatchGate
from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.gym_calls import GymCalls
from quiesce.participants.controller.loader import Loader, starts_anew
from quiesce.participants.controller.losses import RestoreLosses, discarded_work
from quiesce.participants.controller.reconciler import Reconciler
from quiesce.participants.controller.recoveries import Recoveries, Waiting
from quiesce.participants.controller.recovery_ledger import Ledger, Slot
from quiesce.participants.controller.replay_index import ReplayIndex
from quiesce.participants.controller.restoring import Books, balance
from quiesce.participants.controller.rollout import Rollout
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.participants.controller.turns import live_turns, tokens_in
from quiesce.participants.cutoff import Cutoff
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Barrier, DataPlane
from quiesce.participants.trouble import Trouble

_log = logger("quiesce.controller")
SAMPLE_ROWS = 16  # rows sampled to estimate the tokens per turn


class BookKeeper:
    """Holds the controller's state, and implements `RlState`, `Watched` and `Anchored`.

    `RlController` adds the methods for rollouts and training.
    """

    def __init__(
        self,
        plane: DataPlane,
        barrier: Barrier,
        gym: GymCalls,
        loader: Loader,
        *,
        servers: Sequence[str],
        group_size: int,
        max_start_overs: int,
        turns: Callable[[], int] | None,
    ) -> None:
        self.plane, self.barrier, self.gym, self.loader = plane, barrier, gym, loader
        self._servers, self.max_start_overs, self._turns = tuple(servers), max_start_overs, turns
        self._first = loader.state_dict()  # the position for a start without a snapshot
        self.ledger, self.replay, self.forks = Ledger(), ReplayIndex(), ForkedGroups()
        self.group_size, self.costs = group_size, Costs()
        self.losses, self.recoveries = RestoreLosses(self.costs), Recoveries(self.costs)
        self._anchors = AnchorCheck()
        self.adrift = set[str]()  # rollouts that may currently be on no agent server
        self.backoffs = Cutoff()  # the retry delays of those rollouts, by agent server
        self.incarnation = 0
        self._replaced: int | None = None  # the incarnation before the restore in progress
        self.gate, self.bell = DispatchGate(), Bell()
        self.outbox, self.reconciler = AckOutbox(self), Reconciler(self)
        self._clearing = Trouble(_log)
        self.committing = False

    @property
    def step(self) -> int:
        """The last training step that was committed."""
        return self.ledger.totals.trained_step

    @property
    def open_groups(self) -> int:
        """The number of groups that are neither trained nor dropped."""
        totals = self.ledger.totals
        return self.loader.drawn + self.forks.made - totals.trained - sum(totals.dropped.values())

    @property
    def owes(self) -> bool:
        """Whether any results remain to be acknowledged, or any rows to be cleared."""
        return bool(self.ledger.owed() or self.ledger.uncleared())

    @property
    def troubles(self) -> int:
        """The number of consecutive failures to acknowledge results, plus those to clear rows."""
        return self.outbox.trouble.count + self._clearing.count

    # -- RlState -------------------------------------------------------------------------------

    def stop_dispatch(self) -> None:
        self.gate.close()

    def open_dispatch(self, unavailable: frozenset[str]) -> None:
        if self._replaced is not None:
            self.recoveries.clear()  # Run numbers repeat after a restore.
        self._replaced = None
        self.losses.report()
        self.gate.open(unavailable)
        self.bell.ring()

    async def flush_acks(self, limit_s: float) -> int:
        return await self.outbox.flush(limit_s)

    def state(self) -> RlCut:
        counts = self.conservation()
        place = self.loader.state_dict()
        late_steps = self._anchors.late_steps(self.replay)
        books = Books(self.ledger, self.replay, place, self.costs.saved(), self.forks, late_steps)
        finished = [entry for entry in self.ledger.entries() if not entry.unfinished]
        return RlCut(
            books.records(),
            counts,
            settled=tuple(entry.rollout_id for entry in finished),
            train=tuple(entry.row_key for entry in finished if entry.held),
        )

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        books = Books.read(state) if state is not None else Books(loader=self._first)
        loaded = Loaded()
        if found is not None:
            # Use the keys that were restored, not those that remain. A row that was deleted since
            # then must not look like one that the snapshot never had. It fails the restore later,
            # when the data plane reconciles.
            capture, train = found.data_plane.get("_capture"), found.data_plane.get("_train")
            books, loaded = restoring.resolve(
                books,
                found,
                await self.plane.keys(CAPTURE) if capture is None else capture,
                await self.plane.keys(TRAIN) if train is None else train,
                servers=await self.agents(),
                max_start_overs=self.max_start_overs,
                rows_saved=capture is not None and train is not None,
                other_prompts=starts_anew(self.loader, books.loader),
            )
        discarded = await discarded_work(self.plane, loaded)
        # Let running mutations finish on the state that they began with.
        async with self.barrier.cut():
            self._replace(books)
            self.losses.roll_back()
            if found is not None:
                self._replaced, self.incarnation = self.incarnation, found.incarnation
                self.losses.stage(loaded, len(self._generated(loaded.keep_capture)), discarded)
            elif self._replaced is not None:  # After a rollback, the earlier runs continue.
                self.incarnation, self._replaced = self._replaced, None
        return loaded

    # -- Watched -------------------------------------------------------------------------------

    def changes(self) -> object:
        if self._turns is None:
            return None if self.ledger.sent() else self.barrier.mutations
        return self.barrier.mutations, self._turns()

    # -- Anchored ------------------------------------------------------------------------------

    def anchor_saved(self, anchor: Anchor | None) -> None:
        self._anchors.observe(anchor, self.replay)
        self._anchors.warn_of_mismatch(self.replay, self.ledger.totals)

    def anchor_restored(self, anchor: Anchor | None) -> None:
        self._anchors.observe(anchor, self.replay)

    # -- costs ---------------------------------------------------------------------------------

    async def see_progress(self) -> None:
        """Record the job's progress in `costs`.

        It does nothing while dispatch is stopped, because a restore may be replacing the rows.

        Raises:
            OSError: The data plane failed. It may be a TimeoutError.
        """
        if self.gate.closed:
            return
        ledger, keys = self.ledger, list(await self.plane.keys(CAPTURE))
        sample = keys[:: len(keys) // SAMPLE_ROWS + 1]
        tokens = await tokens_in(self.plane, sample)
        if ledger is self.ledger and not self.gate.closed:
            turns = live_turns(self._generated(keys), ledger.entries())
            self.costs.see(turns, tokens / (len(sample) or 1))
            self.recoveries.see_turns(keys, ledger)

    def waiting(self) -> Waiting:
        """Return the rollouts that wait for a lost or unreachable server. It is thread-safe."""
        entries = filter(None, map(self.ledger.get, self.adrift.copy()))
        adrift = {entry.rollout_id: entry.server for entry in entries if entry.unfinished}
        rollouts = self.recoveries.waiting(self.ledger) | adrift.keys()
        servers = {*self.recoveries.unreachable, *adrift.values()} if rollouts else ()
        return Waiting(len(rollouts), tuple(sorted(servers)))

    def _generated(self, keys: Iterable[str], members: Iterable[Rollout] | None = None) -> set[str]:
        """Return these capture rows without those that unfinished forks copied from a parent."""
        own = set(keys)
        entries = self.ledger.entries() if members is None else members
        return own.difference(self.forks.shared_rows(entries, own))

    # -- changes -------------------------------------------------------------------------------

    @asynccontextmanager
    async def mutation(self, kind: str) -> AsyncIterator[Slot]:
        """Enter a barrier mutation, and yield the `Slot` that the ledger's methods require.

        Args:
            kind: The mutation's label, which the ledger checks.
        """
        async with self.barrier.mutation(kind):
            slot = Slot(kind)
            try:
                yield slot
            finally:
                slot.close()
                self.bell.ring()

    @asynccontextmanager
    async def change(self, kind: str, incarnation: int) -> AsyncIterator[Slot | None]:
        """Enter a barrier mutation like `mutation`, unless a restore has made the change stale.

        It yields None instead of a `Slot` if a restore has replaced the state since the change was
        requested. The caller must then change nothing (R3).

        Args:
            kind: The mutation's label, which the ledger checks.
            incarnation: The incarnation in which the change was requested.
        """
        async with self.mutation(kind) as slot:
            yield slot if incarnation == self.incarnation else None

    async def tend(self) -> None:
        """Send pending acknowledgements, clear unneeded rows, and reconcile if that is due.

        It does nothing while dispatch is stopped.
        """
        await self.outbox.flush_while_open()
        if self.ledger.uncleared() and not self.gate.closed:
            async with self.mutation("clear") as slot:
                await self._clear(slot)
        await self.reconciler.run_if_due()

    def conservation(self) -> dict[str, int]:
        """Return how many drawn prompts are in each state.

        Raises:
            InvariantError: A prompt is missing or counted twice.
        """
        return balance(self.ledger, self.replay, self.loader.drawn, self.forks.made)

    # -- helpers -------------------------------------------------------------------------------

    async def agents(self) -> Sequence[str]:
        """Return the agent servers that rollouts are sent to."""
        if not self._servers:
            self._servers = tuple(await self.gym.agents())
        return self._servers

    def _replace(self, books: Books) -> None:
        """Replace the state. If the new one is inconsistent, raise ValueError and keep the old."""
        before = self.loader.state_dict()
        try:
            if books.loader is not None:
                self.loader.load_state_dict(books.loader)
            balance(books.ledger, books.replay, self.loader.drawn, books.forks.made)
        except (ValueError, InvariantError) as error:
            self.loader.load_state_dict(before)
            raise ValueError(str(error)) from error
        self.ledger, self.replay, self.forks = books.ledger, books.replay, books.forks
        self.costs.load(books.costs)
        self.bell.ring()

    async def _clear(self, slot: Slot) -> None:
        """Delete the rows that are no longer needed. After a failure, the next call retries them.

        Nothing is deleted while dispatch is stopped. Gym's part may name these rows, and the
        snapshot must contain every row that it names.
        """
        if self.gate.closed:
            return
        owing = self.ledger.uncleared()
        over = [entry.row_key for entry in owing if entry.row_key and entry.over]
        try:
            await self.plane.clear(CAPTURE, [key for entry in owing for key in entry.rows])
            await self.plane.clear(TRAIN, over)
        except (OSError, TimeoutError) as error:
            self._clearing.met(f"Could not delete the rows of {len(owing)} rollouts", error)
            return
        self._clearing.over()
        self.ledger.cleared(slot, owing)
