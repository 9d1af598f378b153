"""Caches state from a snapshot for rollouts that may need to be recovered (L3)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.protocol.recovery import Recall
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.hold.part import read_part, run_disk_io
from quiesce.servers.hold.routes import Route
from quiesce.servers.http import limits

KEEP_S = 3600.0  # entries expire, because most belong to rollouts that are never recovered


class RecoveryCache[T]:
    """Caches rollouts' saved state from a snapshot, so they can continue after a server is lost.

    Args:
        on_recall: Called with each recall, for whatever else the server has to do about it.
        should_cache: Returns whether a rollout's record should replace any that is cached.

    Attributes:
        has_received_recall: Whether this process has received a recall yet.
    """

    def __init__(
        self,
        gate: ServerGate,
        on_recall: Callable[[Recall], None],
        should_cache: Callable[[str, T], object] = lambda _, state: state,
    ) -> None:
        self._gate, self._on_recall, self._should_cache = gate, on_recall, should_cache
        self.by_rollout: dict[str, T] = {}
        self.has_received_recall, self._times_emptied = False, 0
        self._reads, self._read_in = 0, dict[str, int]()
        self.route = Route(Recall, self._recall, limits.LISTS_BYTES)

    def clear(self) -> None:
        self.by_rollout = {}

    @contextmanager
    def serving_call(self) -> Iterator[None]:
        """Make the block fail with `server_lost` if this server was emptied as lost (L7).

        A server that is declared lost drops its rollouts, so calls in flight fail as outdated
        (`stale_attempt`). That code is replaced, because it would not trigger the run's recovery.
        """
        before = self._times_emptied
        try:
            yield
        except Refused as refusal:
            if refusal.code == wire.STALE_ATTEMPT and self._times_emptied != before:
                raise Refused(
                    wire.SERVER_LOST,
                    "this server was declared lost by the job, and has dropped its rollouts",
                ) from refusal
            raise

    async def _recall(self, message: Recall) -> wire.Report:
        """Handle the trainer's notice of lost servers by caching their saved rollouts.

        The `on_recall` callback then gets the notice, even if the snapshot could not be read.
        """
        self._check(message)
        try:
            await self._read(message)
        finally:  # if the snapshot cannot be read, rollouts redo turns but are still recovered
            self._check(message)
            self._times_emptied += message.forget
            self._on_recall(message)
            self.has_received_recall = True
        return self._gate.status()

    def _check(self, message: Recall) -> None:
        """Raise Refused if the message comes from a trainer that has been superseded."""
        fence = self._gate.fence
        if fence is not None and message.incarnation < fence.incarnation:
            raise Refused(
                wire.STALE_FENCE,
                "This request to recover the rollouts of lost servers is refused, because a newer "
                f"start ({fence}) has replaced the one that sent it.",
            )

    async def _read(self, message: Recall) -> None:
        """Load and cache the saved rollouts that this server may have to continue.

        `message` is the trainer's notice of lost servers, which names the snapshot files to read.
        """
        # A restore during the read replaces the dict, which discards what is read here.
        part, found = self._gate.part, self.by_rollout
        try:
            parts = placement.parts_of(part.kind, placement.service_of(part.name), message.files)
        except ValueError:
            raise Refused(
                wire.BAD_REQUEST, "files: each path must have the form gym/<kind>/<server>/<file>"
            ) from None
        for owner, files in parts.items():
            stage = wire.Stage(
                fence=Fence("", 0, 0), label="recall", timeout_s=0.0, snapshot=message.snapshot,
                files=files, among=() if owner == part.name else message.among or (part.name,),
            )  # fmt: skip
            (read, _), _ = await run_disk_io(
                read_part, self._gate.root, stage, part.kind, part.name, part.check
            )
            read = {name: state for name, state in read.items() if self._should_cache(name, state)}
            self._put(found, read)

    def add(self, states: dict[str, T]) -> None:
        """Cache these states, keyed by rollout id, for KEEP_S seconds."""
        self._put(self.by_rollout, states)

    def _put(self, found: dict[str, T], states: dict[str, T]) -> None:
        """Add rollouts' `states` to the cache dict `found`, and evict them after KEEP_S."""
        found |= states
        self._reads += 1
        self._read_in |= dict.fromkeys(states, self._reads)
        asyncio.get_running_loop().call_later(KEEP_S, self._expire, self._reads, [*states])

    def _expire(self, read: int, names: list[str]) -> None:
        """Evict the rollouts `names` from the cache, except those that were cached again since.

        `read` is the serial number of the `_put` call that scheduled this eviction.
        """
        for name in [name for name in names if self._read_in.get(name) == read]:
            del self._read_in[name]
            self.by_rollout.pop(name, None)
