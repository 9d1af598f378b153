"""The interface of a demo environment, which defines its servers, tasks and processes."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Protocol

from attrs import field, frozen

from quiesce.demo.audit import Audit, Evidence, audit
from quiesce.demo.options import DemoPaths, Options
from quiesce.demo.report import Story
from quiesce.participants.gym.protocol.wire import Kind


class Deployment(Protocol):
    """What an environment needs from the demo's `Spec`."""

    @property
    def options(self) -> Options:
        """The demo's command-line options."""

    @property
    def places(self) -> DemoPaths:
        """The paths of the demo's files."""

    @property
    def ports(self) -> dict[str, int]:
        """The local port of each server, by name."""

    @property
    def servers(self) -> dict[str, Kind]:
        """The kind of each Gym server in this start of the job, by name."""

    def url(self, name: str) -> str:
        """Return the local URL of the named server."""


class DemoFailed(Exception):
    """The demo could not finish. The message names the process and the cause."""


@frozen
class Start:
    """How to start one process, as `python -m module arguments`.

    Attributes:
        env: Environment variables in addition to the tokens.
        imported: Modules that are slow to import. If there are any, a fork server preloads them and
            forks the process.
    """

    module: str
    arguments: Sequence[str]
    env: Mapping[str, str] = field(factory=dict)
    python: str = sys.executable
    imported: Sequence[str] = ()


class Env(Protocol):
    """Demo tasks and servers. Everything but `servers`, `prompt` and `turns` has a default."""

    story: ClassVar[type[Story]] = Story
    # Whether the policy servers may start before the token store, because they wait for it.
    waits_for_sink: ClassVar[bool] = True

    def servers(self, life: int) -> dict[str, Kind]:
        """Return each Gym server's kind by name, for start number `life` of the job."""

    def prompt(self, seed: int) -> dict[str, Any]:
        """Return the task of a prompt group."""

    def turns(self, seed: int) -> int:
        """Return roughly how many environment steps a rollout with this seed takes."""

    def server(self, spec: Deployment, name: str) -> Start:
        """Return how to start the process of the named server."""
        return Start("quiesce.demo.servers", [str(spec.places.spec), name])

    def model(self, spec: Deployment) -> Start:
        """Return how to start the model server, which is the small LLM or the scripted one."""
        options, port = spec.options, ["--port", str(spec.ports["upstream"])]
        if options.policy == "llm":
            return Start("quiesce.demo.llm", [*port, f"--llm={options.llm}"])
        script = ["--seed", str(options.seed), "--delay-s", str(options.delay_s)]
        return Start("quiesce.demo.scripted", [*port, *script])

    def prepare(self, _: Deployment, /) -> None:
        """Set up before any process starts. Raises `DemoFailed`."""
        return

    def clean(self, _: Deployment, /) -> None:
        """Clean up after all processes have ended."""
        return

    def audit(self, _spec: Deployment, evidence: Evidence, _found: Mapping[str, Any], /) -> Audit:
        """Audit the job. The last argument is the trainer's output (quiesce.demo.trainer)."""
        return audit(evidence)
