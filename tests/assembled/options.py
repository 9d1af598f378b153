"""The options of an assembled job, and the layout of its folder."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Literal

from attrs import fields_dict, frozen

GENERATIONS = 4  # rollouts per prompt group
NEMO_GYM = "nemo-gym"


@frozen(kw_only=True)
class Options:
    """What the job plays, on which servers, and how often it is killed.

    Attributes:
        env: "frozenlake", or `nemo-gym[:<environment>[+restart_only]]`.
        gym_python: The Python that has nemo-gym, if not this one.
        servers: The numbers of agent, tool and optionally policy servers, such as "2x3".
        restore_onto: The same, after every other kill.
    """

    env: str = "frozenlake"
    gym_python: str | None = None
    model_server: Literal["openai_model", "vllm_model"] = "vllm_model"
    data_plane: Literal["transfer_queue", "memory"] = "memory"
    rollouts: int = 16
    crashes: int = 2
    seed: int = 0
    concurrency: int = 8
    interval_s: float = 2.0
    delay_s: float = 0.3
    deadline_s: float = 900.0
    servers: str = "1x1"
    restore_onto: str | None = None

    @classmethod
    def read(cls, path: Path) -> Options:
        """Read the options of a released demo, without those that only its command had."""
        recorded = json.loads(path.read_text())
        return cls(**{name: recorded[name] for name in fields_dict(cls)})

    @property
    def groups(self) -> int:
        """The number of prompt groups."""
        return self.rollouts // GENERATIONS

    @property
    def seeds(self) -> list[int]:
        """One seed per prompt group."""
        return [1000 * (self.seed + 1) + GENERATIONS * group for group in range(self.groups)]


class JobPaths:
    """The paths below the job's folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.snapshots = folder / "snapshots"
        self.logs = folder / "logs"
        self.anchors = folder / "anchors"
        self.effects = folder / "effects.jsonl"
        self.events = folder / "events.jsonl"
        self.evidence = folder / "evidence.json"
        self.sink = folder / "sink"
        self.spec = folder / "spec.json"

    def make(self) -> None:
        """Create the job's folders and an empty log of tool calls, unless they exist."""
        for path in (self.snapshots, self.logs, self.anchors):
            path.mkdir(parents=True, exist_ok=True)
        self.effects.touch()

    def started(self, life: int) -> Path:
        """Return the path of the marker file that the trainer creates once it has restored.

        `life` is the number of times that the job has been restarted.
        """
        return self.folder / f"started-{life}"
