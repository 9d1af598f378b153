"""What an environment of the demo says: its Gym servers and tasks, and how a process is started."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from attrs import field, frozen

from quiesce.participants.gym.protocol.wire import Kind

if TYPE_CHECKING:
    from quiesce.demo.spec import Spec  # which is made with an environment


@frozen
class Start:
    """One process: `python -m module arguments`. env: besides the tokens. imported: modules of a
    process that it is forked off, where importing them takes long."""

    module: str
    arguments: Sequence[str]
    env: Mapping[str, str] = field(factory=dict)
    python: str = sys.executable
    imported: Sequence[str] = ()


class Env(Protocol):
    @property
    def waits_for_sink(self) -> bool:
        """Whether its policy servers can start before the data plane has an address."""

    def servers(self, life: int) -> dict[str, Kind]:
        """The Gym servers of this life: name, and kind."""

    def prompt(self, seed: int) -> dict[str, Any]:
        """The task of a prompt group."""

    def turns(self, seed: int) -> int:
        """How many steps such a rollout takes in its environment, about."""

    def server(self, spec: Spec, name: str) -> Start: ...
