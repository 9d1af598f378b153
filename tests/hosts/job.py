"""The paced job of `tests/kills/lost`, with each process on a host of its own."""

from __future__ import annotations

import shlex
import signal
import sys
from pathlib import Path

from tests.assembled.frozenlake_env import gym_servers
from tests.hosts.network import DIES_WITH_US, Network
from tests.kills.lost import processes
from tests.kills.lost.drill import ForkServer, PacedJob
from tests.kills.places import Places

PORT = 8000
LOST_AFTER_S = 10.0
# A job that waits for these timeouts is stuck, so no test has to measure a time.
ENGINE = {"keep_latest": 1, "drain": "none", "prepare_timeout_s": 3600}


def hosts_of(replicas: str) -> list[str]:
    return ["model", "trainer", *gym_servers(replicas)]


class HostedJob(PacedJob):
    """A job whose hosts are named like its processes.

    Attributes:
        wrappers: For each host, the command that wraps its process.
        env: For each host, additional environment variables.
    """

    def __init__(self, path: Path, network: Network, forks: ForkServer, **settings) -> None:
        self.network, self._forks = network, forks
        self.wrappers: dict[str, list[str]] = {}
        self.env: dict[str, dict[str, str]] = {}
        addresses = {name: host.address for name, host in network.hosts.items()}
        addresses["sink"] = addresses.pop("trainer")
        settings |= {"addresses": addresses, "ports": dict.fromkeys(addresses, PORT)}
        super().__init__(path, engine=ENGINE, lost_after_s=LOST_AFTER_S, **settings)

    def start(self, *names: str) -> None:
        for name in names:
            host, env = self.network.hosts[name], self.env.get(name, {})
            arguments = name, str(self.folder.path)
            if name not in self.wrappers:  # Forking skips the import time.
                self.processes.fork(name, self._forks, str(host.pid), *arguments, env=env)
                continue
            command = [*DIES_WITH_US, *host.prefix, *self.wrappers[name], sys.executable]
            python = self.folder.path / f"python-{host.number}"
            python.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
            python.chmod(0o755)
            self.processes.start(name, processes.__name__, *arguments, env=env, python=str(python))

    def play_turn(self) -> None:
        """Wait until every rollout has taken one more turn."""
        self.folder.allow(1)
        self.all_ask_for(self.folder.allowed)

    def rollouts_on(self, agent: str) -> set[str]:
        return {run["rollout"] for run in self.folder.noted("sent") if run["server"] == agent}

    def until_asked(self, rollouts: set[str], turn: int) -> None:
        def have_asked() -> bool:
            asked = self.folder.noted("generation")
            return rollouts <= {one["rollout"] for one in asked if one["turn"] == turn}

        assert rollouts
        self.until(have_asked, f"turn {turn} of {sorted(rollouts)}")

    def until_logged(self, text: str) -> None:
        self.until(lambda: text in self.processes.tail("trainer", 10_000), f"{text!r} in the log")

    def vanish_in_a_save(self, name: str, route: str) -> None:
        """Begin a save, and unplug a host as it receives this message."""
        places = Places(self.folder.path, name)
        places.wait_for(f"{route}.asked", signal.SIGSTOP)
        self.folder.save.touch()
        self.until(lambda: places.reached, route)
        self.network.hosts[name].unplug()

    def replace_host(self, name: str) -> None:
        """Put a new host in place of one that was unplugged."""
        self.processes.kill_one(name)
        self.network.replace(name)
        self.start(name)
