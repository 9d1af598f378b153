"""Injects faults through a proxy for the participant under test, and a second participant.

A test can run an action before or after a hook, lose its response, drop a message, deliver it
twice, or keep it to deliver it late.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from quiesce.fsm.ports import participant
from quiesce.fsm.ports.participant import Participant, hook_of

HOOKS = tuple(hook for hook in participant.HOOKS if hook != "describe")
Action = Callable[[], Awaitable[Any]]


class Relay(Participant):
    """A proxy that forwards hook calls to `inner`.

    `relay_to` overrides exactly the hooks that `inner` overrides, so that the engine treats both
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
        return await self.inner.describe()

    def has(self, hook: str) -> bool:
        """Return whether the participant under test implements this hook."""
        return hook_of(self.inner, hook) is not None

    @property
    def writes_in(self) -> str:
        """The hook in which the participant captures its state."""
        return "cut" if self.has("cut") else "commit"

    async def pass_on(self, hook: str, given: Any) -> Any:
        """Forward a hook call to the participant, applying the faults set for that hook."""
        self.seen[hook] = given
        if hook in self.before:
            await self.before[hook]()
        if hook in self.drop:
            return None
        answer = await getattr(self.inner, hook)(given)
        if hook in self.twice:
            await getattr(self.inner, hook)(given)
        if hook in self.after:
            await self.after[hook]()
        return answer


def relay_to(inner: Participant) -> Relay:
    """Return a fault-injecting proxy that has exactly the hooks that `inner` implements."""
    hooks = {hook: _passing(hook) for hook in HOOKS if hook_of(inner, hook) is not None}
    made: Relay = type("Relay", (Relay,), hooks)(inner)
    return made


class Witness(Participant):
    """A second participant in the snapshot, whose hooks run the actions in `at`.

    It declares that the participant under test calls it, so the engine pauses it after that one.
    """

    name = "witness"

    def __init__(self, caller: str) -> None:
        self.called_by = frozenset({caller})
        self.at: dict[str, Action] = {}

    async def pass_on(self, hook: str, _: Any) -> None:
        """Run the action that the test registered for this hook, if any."""
        if hook in self.at:
            await self.at[hook]()


def _passing(hook: str) -> Callable[[Relay | Witness, Any], Awaitable[Any]]:
    """Return a hook method that delegates to `self.pass_on`."""

    async def pass_on(self: Relay | Witness, given: Any) -> Any:
        """Delegate this hook's call to `self.pass_on`."""
        return await self.pass_on(hook, given)

    return pass_on


for _hook in ("pause", "prepare", "drain", "commit", "cut", "fence", "restore", "reconcile"):
    setattr(Witness, _hook, _passing(_hook))
