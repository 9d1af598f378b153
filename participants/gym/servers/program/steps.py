"""The files of a program's earlier turns, which a replay shows to its built-in tools (P20)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from attrs import field, frozen

from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.port import State

MAX_BYTES = 1 << 26  # of the replaced versions of one rollout's files


@runtime_checkable
class Splitting(Protocol):
    """A sandbox whose `put` also moves forward, to each later state of the same rollout."""

    async def split(self, name: str, contents: Contents) -> tuple[State, State] | None:
        """Divide the state that `save` last returned into the home folder, on which a program can
        start, and the files that `put` restores. Return None if they cannot be divided."""


@frozen
class Steps:
    """home: the home folder at the save point. states: by the entry of an open call, the digest of
    the value of the other files' state, wherever that changed. contents: what those states need.
    replaced_bytes: of the contents that later turns have replaced. newest: the contents of the last
    state, which no snapshot keeps."""

    home: State
    states: Mapping[int, str] = field(factory=dict)
    contents: frozenset[str] = frozenset()
    replaced_bytes: int = 0
    newest: frozenset[str] = frozenset()

    def then(self, number: int, home: State, files: State, contents: Contents) -> Steps:
        """Return these steps and one more. It reads and writes `contents`."""
        digest, states = contents.add(json.dumps(files.value).encode()), dict(self.states)
        if not states or states[max(states)] != digest:
            states[number] = digest
        newest = files.contents | {digest}
        replaced_bytes = sum(len(contents.get(old)) for old in self.newest - newest)
        return Steps(
            home, states, self.contents | newest, self.replaced_bytes + replaced_bytes, newest
        )

    def state(self, number: int, contents: Contents) -> State:
        value = json.loads(contents.get(self.states[number]))
        return State(value, self.contents, external=False)
