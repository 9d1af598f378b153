"""What an environment of the demo says: its Gym servers and tasks, and how a process is started."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from attrs import field, frozen

from quiesce.demo.audit import Audit, Evidence, audit
from quiesce.demo.story import Story
from quiesce.participants.gym.protocol.wire import Kind

if TYPE_CHECKING:
    from quiesce.demo.spec import Spec  # which is made with an environment


class DemoFailed(Exception):
    """The demo could not finish. The message names the process and the cause."""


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
    """An environment inherits from it, for the defaults of `story`, and of `model` and below."""

    story: ClassVar[type[Story]] = Story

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

    def model(self, spec: Spec) -> Start:
        options, port = spec.options, ["--port", str(spec.ports["upstream"])]
        if options.policy == "llm":
            return Start("quiesce.demo.llm", port)
        script = ["--seed", str(options.seed), "--delay-s", str(options.delay_s)]
        return Start("quiesce.demo.scripted", [*port, *script])

    def prepare(self, _: Spec, /) -> None:
        """Before any process starts. Raises DemoFailed."""
        return

    def clean(self, _: Spec, /) -> None:
        """After all processes have ended."""
        return

    def audit(self, _spec: Spec, evidence: Evidence, _found: Mapping[str, Any], /) -> Audit:
        """found: what the trainer left (quiesce.demo.evidence)."""
        return audit(evidence)
