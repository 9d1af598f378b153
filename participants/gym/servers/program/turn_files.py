"""The files of a program's earlier turns, which a replay shows to its built-in tools (P20)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from attrs import field, frozen

from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.port import State

MAX_BYTES = 1 << 26  # limit on the replaced versions of one rollout's files


@runtime_checkable
class Splitting(Protocol):
    """A sandbox whose `put` can also advance the files to each later state of the same rollout."""

    async def split(self, name: str, contents: Contents) -> tuple[State, State] | None:
        """Split the state that `save` last returned in two, or return None if that is impossible.

        The first part is the home folder, on which a program can start. The second is the other
        files, which `put` restores.
        """


@frozen
class TurnFiles:
    """The files of a rollout at each of its save points so far.

    Attributes:
        home: The home folder at the newest save point.
        states: The state of the other files at each open call where they changed, by entry number.
            Each value is the digest of that state's JSON.
        contents: The digests of all contents that those states need.
        replaced_bytes: The size of the contents that later turns have replaced.
        newest: The digests that the last state needs. Snapshots do not store this field.
    """

    home: State
    states: Mapping[int, str] = field(factory=dict)
    contents: frozenset[str] = frozenset()
    replaced_bytes: int = 0
    newest: frozenset[str] = frozenset()

    def then(self, number: int, home: State, files: State, contents: Contents) -> TurnFiles:
        """Return a copy with one more step. This reads and writes `contents`, so it blocks."""
        digest, states = contents.add(json.dumps(files.value).encode()), dict(self.states)
        if not states or states[max(states)] != digest:
            states[number] = digest
        newest = files.contents | {digest}
        replaced_bytes = sum(len(contents.get(old)) for old in self.newest - newest)
        return TurnFiles(
            home, states, self.contents | newest, self.replaced_bytes + replaced_bytes, newest
        )

    def state(self, number: int, contents: Contents) -> State:
        """Return the sandbox's files as they were at journal entry `number`."""
        value = json.loads(contents.get(self.states[number]))
        return State(value, self.contents, external=False)
