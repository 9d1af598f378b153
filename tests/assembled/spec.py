"""The settings that a job's processes share, in one file that is written before each start."""

from __future__ import annotations

import json
import os
from functools import partial
from pathlib import Path
from typing import Any

from attrs import field, frozen

from quiesce.participants.gym.protocol.wire import Kind
from quiesce.util.strict import read, write
from tests.assembled.envs import Env
from tests.assembled.frozenlake_env import FrozenLake
from tests.assembled.nemo_env import NemoGym
from tests.assembled.options import GENERATIONS, NEMO_GYM, JobPaths, Options


@frozen(kw_only=True)
class Spec:
    """The settings that all processes of one job share.

    Attributes:
        token: The token for the control routes.
        run_token: The token for POST /run.
        ports: Each process's port, by name.
        life: The index of this start of the job, which is 0 before the first kill.
    """

    options: Options
    folder: str
    ray_folder: str
    token: str = field(repr=False)
    run_token: str = field(repr=False)
    ports: dict[str, int]
    life: int = 0

    @property
    def places(self) -> JobPaths:
        """The paths of the job's files."""
        return JobPaths(Path(self.folder))

    @property
    def env(self) -> Env:
        """The job environment that `options.env` selects."""
        return env_of(self.options)

    @property
    def servers(self) -> dict[str, Kind]:
        """The kind of each Gym server in this start of the job, by name."""
        return self.env.servers(self.life)

    def url(self, name: str) -> str:
        """Return the local URL of the named server."""
        return f"http://127.0.0.1:{self.ports[name]}"

    @property
    def seeds(self) -> list[int]:
        """One seed per prompt group."""
        return self.options.seeds

    @property
    def prompts(self) -> list[dict[str, Any]]:
        """One task per prompt group."""
        return [self.env.prompt(seed) for seed in self.seeds]

    @property
    def rollouts(self) -> list[str]:
        """The ids of all rollouts that the job plays."""
        return [f"p{p}_g{g}" for p in range(self.options.groups) for g in range(GENERATIONS)]

    @property
    def turns(self) -> int:
        """The total number of turns that the rollouts need if no crash makes them repeat any."""
        return GENERATIONS * sum(map(self.env.turns, self.seeds))

    def write(self, path: Path) -> None:
        """Write the settings to a JSON file atomically."""
        write_atomically(path, json.dumps(write(self)))

    @classmethod
    def load(cls, path: Path) -> Spec:
        """Read the job's settings from a JSON file."""
        return read(cls, json.loads(path.read_text(encoding="utf-8")), path.name)


def env_of(options: Options) -> Env:
    """Return the job environment that `options.env` selects."""
    return NemoGym.of(options) if options.env.startswith(NEMO_GYM) else FrozenLake(options)


def write_atomically(path: Path, text: str) -> None:
    """Replace a file atomically. Only its owner can read it, because the spec holds tokens."""
    unfinished = path.with_name(f".{path.name}.{os.getpid()}")
    unfinished.unlink(missing_ok=True)
    with open(unfinished, "x", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file:
        file.write(text)
    unfinished.replace(path)
