"""The interface of a job environment, which defines its servers, tasks and processes."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Protocol

from attrs import field, frozen

from quiesce.participants.gym.protocol.wire import Kind
from tests.assembled.options import JobPaths, Options


class Deployment(Protocol):
    """What an environment needs from the job's `Spec`."""

    @property
    def options(self) -> Options:
        """The job's options."""

    @property
    def places(self) -> JobPaths:
        """The paths of the job's files."""

    @property
    def ports(self) -> dict[str, int]:
        """The local port of each server, by name."""

    @property
    def servers(self) -> dict[str, Kind]:
        """The kind of each Gym server in this start of the job, by name."""

    def url(self, name: str) -> str:
        """Return the local URL of the named server."""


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
        return Start("tests.assembled.servers", [str(spec.places.spec), name])
