"""An in-memory participant for tests, which follows the protocol unless a fault is injected.

```python
one = MemoryParticipant("sandboxes", called_by={"gym"})
one.work("a")                                   # changes its state, as a running rollout would
one.fault("commit", Fault.refuse("no_space"))   # the next commit is refused
```
`log` lists each hook call with its time, and `is_held` says whether the participant is paused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Literal

from attrs import frozen

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.fsm.ports.store import Fence, SavedPart
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.tables import hold


@frozen
class Fault:
    """A failure to inject into one hook call, with `MemoryParticipant.fault`.

    Attributes:
        kind: The name of the class method that creates this kind of fault.
        code: The error code of a "refuse" fault.
        delay_s: The delay of a "late" fault, in seconds.
    """

    kind: Literal["refuse", "fail", "bug", "hang", "late", "lost"]
    code: str = "refused"
    delay_s: float = 0.0

    @classmethod
    def refuse(cls, code: str = "refused") -> Fault:
        """Make the hook raise `Refused` with this code."""
        return cls("refuse", code)

    @classmethod
    def fail(cls) -> Fault:
        """Make the hook raise OSError."""
        return cls("fail")

    @classmethod
    def bug(cls) -> Fault:
        """Make the hook raise an unexpected error."""
        return cls("bug")

    @classmethod
    def hang(cls) -> Fault:
        """Make the hook never return."""
        return cls("hang")

    @classmethod
    def late(cls, delay_s: float) -> Fault:
        """Make the hook return after `delay_s` seconds."""
        return cls("late", delay_s=delay_s)

    @classmethod
    def lost(cls) -> Fault:
        """Let the hook do its work, but lose its response."""
        return cls("lost")


class MemoryParticipant(Participant):
    """A participant for tests and examples, whose state is a list of strings.

    It behaves like a server, with holds, fencing, a lease and staged state. Its arguments set the
    `Participant` attributes of the same names (H1 to H4).

    Attributes:
        items: The state that a snapshot saves and a restore brings back.
    """

    def __init__(
        self,
        name: str = "memory",
        *,
        called_by: Iterable[str] = (),
        calls: Iterable[str] = (),
        restore_step: str = "restore_gym",
    ) -> None:
        self.name = name
        self.called_by, self.calls = frozenset(called_by), frozenset(calls)
        self.restore_step = restore_step
        self.items: list[str] = []
        self.staged: list[str] | None = None
        self.log: list[tuple[str, float]] = []
        self.closed_fence = Fence("", 0, 0)
        self.active_fence: Fence | None = None
        self._activated_by: Fence | None = None
        self._machine = Machine(hold.HOLD)
        self._moved = False
        self._faults: dict[str, list[Fault | None]] = {}
        self._lease: asyncio.TimerHandle | None = None

    # -- test controls -------------------------------------------------------------------------

    def fault(self, hook: str, *faults: Fault | None) -> None:
        """Inject faults into the next calls of a hook.

        Args:
            hook: The hook's name, such as "commit".
            *faults: One fault for each call. None lets that call run normally.
        """
        self._faults.setdefault(hook, []).extend(faults)

    def work(self, item: str) -> bool:
        """Append an item as a rollout would. While paused, change nothing and return False."""
        if self.phase not in (hold.OPEN, hold.CLOSING):
            return False
        self.items.append(item)
        return True

    def move(self, item: str) -> None:
        """Append an item despite the pause, so that the save in progress must abort."""
        self.items.append(item)
        self._moved = True

    def crash(self) -> None:
        """Simulate a restart of the process, which forgets its items and any save or restore."""
        self._cancel_lease()
        self.__init__(  # type: ignore[misc]
            self.name,
            called_by=self.called_by,
            calls=self.calls,
            restore_step=self.restore_step,
        )

    @property
    def phase(self) -> str:
        """The current state of the pause state machine, such as open (running) or held (paused)."""
        return self._machine.state

    @property
    def is_held(self) -> bool:
        """Whether a save or restore has paused it, or is pausing it."""
        return self.phase != hold.OPEN

    def hooks(self) -> list[str]:
        """Return the names of the hooks that were called, in order."""
        return [hook for hook, _ in self.log]

    # -- save ----------------------------------------------------------------------------------

    async def prepare(self, attempt: Attempt) -> None:
        """Begin to pause, and start the timer that ends the pause unless it is renewed."""
        async with _Call(self, "prepare"):
            self._admit(attempt.fence)
            if self.phase == hold.OPEN:
                self._machine.fire(hold.PREPARE)
            self._moved = False
            self._restart_lease(attempt.lease_s)

    async def drain(self, attempt: Attempt) -> None:
        """Finish pausing, so that `work` is rejected from now on."""
        async with _Call(self, "drain"):
            self._expect(attempt.fence, hold.CLOSING, hold.HELD)
            if self.phase == hold.CLOSING:
                self._machine.fire(hold.QUIET)

    async def commit(self, attempt: Attempt) -> Mapping[str, int]:
        """Write the items into the snapshot."""
        async with _Call(self, "commit"):
            self._expect(attempt.fence, hold.HELD, hold.COMMITTED)
            async with attempt.part() as part:
                write = part.records("items")
                for item in self.items:
                    write({"item": item})
            self._expect(attempt.fence, hold.HELD, hold.COMMITTED)
            if self.phase == hold.HELD:
                self._machine.fire(hold.COMMIT)
            return {"items": len(self.items)}

    async def renew(self, attempt: Attempt | Restore) -> None:
        """Restart the timer that ends the pause, or refuse if the items changed during it."""
        async with _Call(self, "renew"):
            self._expect(attempt.fence, *(set(hold.HOLD.states) - {hold.OPEN}))
            if self._moved:
                raise Refused("moved", f"{self.name} changed while it was paused")
            self._restart_lease(attempt.lease_s)

    async def resume(self, attempt: Attempt | Restore) -> None:
        """End the pause. After a restore, first replace the items with the restored ones."""
        async with _Call(self, "resume"):
            self._close(attempt.fence)
            if isinstance(attempt, Restore):
                self._activate(attempt)
            self._release(hold.RESUME if self.phase != hold.FENCED else hold.ROLLBACK)

    # -- restore -------------------------------------------------------------------------------

    async def fence(self, restore: Restore) -> None:
        """Pause for a restore, and reject the messages of older attempts from now on."""
        async with _Call(self, "fence"):
            self._admit(restore.fence)
            if self.phase == hold.OPEN:
                self._machine.fire(hold.FENCE)
                self._machine.fire(hold.QUIET)
            self._moved = False
            self._restart_lease(restore.lease_s)

    async def restore(self, restore: Restore) -> Mapping[str, int]:
        """Read the saved items into `staged`. They take effect in `resume`."""
        async with _Call(self, "restore"):
            self._expect(restore.fence, hold.FENCED, hold.STAGED)
            self.staged = [record["item"] for record in restore.saved().records("items")]
            if self.phase == hold.FENCED:
                self._machine.fire(hold.STAGE)
            return {"items": len(self.staged)}

    async def rollback(self, restore: Restore) -> None:
        """Discard the items that `restore` read, and end the pause."""
        async with _Call(self, "rollback"):
            self._close(restore.fence)
            self._release(hold.ROLLBACK)

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        """Return the number of items in a snapshot."""
        return {"items": sum(1 for _ in saved.records("items"))}

    # -- rules ---------------------------------------------------------------------------------

    def _admit(self, fence: Fence) -> None:
        """Make the save or restore with the id `fence` the active one, or refuse it as outdated.

        If an older save or restore is still active, its pause is ended first (H1).
        """
        if _order(fence) <= _order(self.closed_fence):
            raise Refused("stale_fence", f"{self.name} has closed {self.closed_fence}")
        if self.active_fence is not None and fence != self.active_fence:
            if _order(fence) < _order(self.active_fence):
                raise Refused("stale_fence", f"{self.name} is paused for a newer attempt")
            self._release(hold.NEWER)
        self.active_fence = fence

    def _expect(self, fence: Fence, *phases: str) -> None:
        """Raise `Refused` unless the phase is in `phases` and `fence` is the active operation.

        `fence` is the id of a save or restore.
        """
        if fence != self.active_fence or self.phase not in phases:
            raise Refused("invalid_phase", f"{self.name} is {self.phase} for {self.active_fence}")

    def _close(self, fence: Fence) -> None:
        """Mark the save or restore with the id `fence` as ended, to refuse its late messages.

        Raise `Refused` if a newer save or restore has begun, so that its pause is not ended.
        """
        newest = max(self.closed_fence, self.active_fence or self.closed_fence, key=_order)
        if _order(fence) < _order(newest):
            raise Refused("stale_fence", f"{self.name} knows {newest}")
        if self.active_fence is not None and fence != self.active_fence:
            self._release(hold.NEWER)
        self.closed_fence = fence

    def _activate(self, restore: Restore) -> None:
        """Replace the items with those read from the snapshot.

        Raise `Refused` if they were discarded because the pause timed out or the process restarted
        (R1).
        """
        if restore.snapshot is None or self._activated_by == restore.fence:
            return
        if self.staged is None:
            raise Refused(
                "not_staged",
                f"{self.name} cannot finish restore {restore.fence}: it has loaded no items from "
                "the snapshot",
            )
        self.items, self._activated_by = self.staged, restore.fence

    def _release(self, event: str) -> None:
        """End the pause by firing `event` on its state machine, and drop any unfinished restore."""
        self._machine.fire(event if self.phase != hold.OPEN else hold.RESUME)
        self.staged, self.active_fence = None, None
        self._cancel_lease()

    def _restart_lease(self, lease_s: float) -> None:
        """Restart the timer that ends the pause after `lease_s` seconds."""
        self._cancel_lease()
        self._lease = asyncio.get_running_loop().call_later(lease_s, self._expire)

    def _expire(self) -> None:
        """End a pause that timed out, and drop any items that an unfinished restore read (H3)."""
        if self.active_fence is not None:
            self.closed_fence = self.active_fence
            self._release(hold.LAPSE)

    def _cancel_lease(self) -> None:
        """Stop the timer that would end the pause by itself."""
        if self._lease is not None:
            self._lease.cancel()
            self._lease = None

    def _next_fault(self, hook: str) -> Fault | None:
        """Remove and return the next fault queued for this hook, or None."""
        faults = self._faults.get(hook)
        return faults.pop(0) if faults else None


class _Call:
    """Logs one hook call and injects its fault, before the work or in place of the response."""

    def __init__(self, owner: MemoryParticipant, hook: str) -> None:
        self.owner, self.hook = owner, hook
        self.fault: Fault | None = None

    async def __aenter__(self) -> None:
        """Log the hook call, then raise, hang or delay as its injected fault demands."""
        loop = asyncio.get_running_loop()
        self.owner.log.append((self.hook, loop.time()))
        self.fault = self.owner._next_fault(self.hook)
        if self.fault is None:
            await asyncio.sleep(0)
        elif self.fault.kind == "refuse":
            raise Refused(self.fault.code, f"{self.owner.name} was told to refuse {self.hook}")
        elif self.fault.kind == "fail":
            raise OSError(28, f"no space left for {self.owner.name}")
        elif self.fault.kind == "bug":
            raise ZeroDivisionError(f"a bug in {self.owner.name}.{self.hook}")
        elif self.fault.kind == "hang":
            await loop.create_future()
        elif self.fault.kind == "late":
            await asyncio.sleep(self.fault.delay_s)

    async def __aexit__(self, *_: object) -> None:
        """Raise `Unavailable` if the injected fault is a lost response."""
        if self.fault is not None and self.fault.kind == "lost":
            raise Unavailable(f"the answer of {self.owner.name}.{self.hook} was lost")


def _order(fence: Fence) -> tuple[int, int]:
    """Return a key that sorts the ids of saves and restores from oldest to newest."""
    return fence.incarnation, fence.sequence
