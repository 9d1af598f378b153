"""Hosts that are network and mount namespaces, on a bridge that has a namespace of its own.

Nothing is connected to the machine's network, and all of it ends with the processes that hold it.
"""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

DIES_WITH_US = ("setpriv", "--pdeathsig", "KILL")
CACHE_S = 30
PATIENCE_S = 120.0


def wait_until(condition: Callable[[], object], what: str) -> None:
    end_s = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < end_s, f"Waited in vain for {what}."
        time.sleep(0.02)


class Namespace:
    def __init__(self) -> None:
        command = [*DIES_WITH_US, "unshare", "--net", "--mount", "sleep", "infinity"]
        self._processes = [subprocess.Popen(command)]
        self.pid = self._processes[0].pid
        wait_until(lambda: Path(f"/proc/{self.pid}/comm").read_text() == "sleep\n", "a namespace")
        self.prefix = [
            "nsenter",
            f"--target={self.pid}",
            "--net",
            "--mount",
            f"--wdns={Path.cwd()}",
        ]
        self.ip("link set lo up")

    def ip(self, *commands: str) -> None:
        batch = "\n".join(commands)
        subprocess.run([*self.prefix, "ip", "-batch", "-"], input=batch, text=True, check=True)

    def start(self, *command: object) -> None:
        """Start a daemon. Its stdin stays open, because some daemons exit at end of input."""
        words = [*DIES_WITH_US, *self.prefix, *map(str, command)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL}
        self._processes.append(subprocess.Popen(words, **pipes))

    def close(self) -> None:
        while self._processes:
            with self._processes.pop() as process:
                process.kill()


class Host(Namespace):
    def __init__(self, switch: Namespace, number: int) -> None:
        super().__init__()
        self.number, self.address = number, f"10.0.0.{number}"
        self._switch, self._port, self._filters = switch, f"port{number}", 0
        card = f"name eth0 address 02:00:00:00:00:{number:02x} netns {self.pid}"
        switch.ip(
            f"link add {self._port} type veth peer {card}",
            f"link set {self._port} master bridge0 up",
        )
        self.ip(f"address add {self.address}/24 dev eth0", "link set eth0 up")
        # Rules that come before the local table can drop what arrives for this host.
        self.ip("rule add priority 100 lookup local", "rule del priority 0")

    def drop_from(self, *others: Host, port: int | None = None) -> None:
        """Silently drop the packets of these hosts, or only those for one port."""
        only = f"ipproto tcp dport {port}" if port else "ipproto tcp"
        self.ip(*(f"rule add priority 10 from {it.address} {only} blackhole" for it in others))
        self._filters += len(others)

    def heal(self) -> None:
        self.ip(*["rule del priority 10"] * self._filters)
        self._filters = 0

    def unplug(self) -> None:
        """Disconnect the host, so that no peer is notified when its connections close."""
        self._switch.ip(f"link del {self._port}")

    def delay(self, folder: Path, *, delay_ms: int, jitter_ms: int) -> None:
        """Delay both directions, in user space because many kernels lack netem."""
        switch, hub = self._switch, folder / "hub"
        switch.ip(
            "link add bridge1 up type bridge",
            f"link set {self._port} master bridge1",
            *(f"tuntap add tap{number} mode tap" for number in (0, 1)),
            *(f"link set tap{number} master bridge{number} up" for number in (0, 1)),
        )
        switch.start("vde_switch", "--hub", "--tap", "tap1", "--sock", hub)
        wait_until((hub / "ctl").exists, "the hub")
        switch.start("wirefilter", "-v", f"{hub}:tap://tap0", "-d", f"{delay_ms}+{jitter_ms}")

    def mount_cached(self, folder: Path, view: Path) -> None:
        """Mount `folder` at `view` with a network file system's caching, even of missing names."""
        view.mkdir()
        options = ",".join(f"{it}_timeout={CACHE_S}" for it in ("entry", "negative", "attr"))
        self.start("bindfs", "-f", "-o", options, folder, view)
        wait_until(lambda: f" {view} " in Path(f"/proc/{self.pid}/mounts").read_text(), view.name)


@contextlib.contextmanager
def network(names: list[str]) -> Iterator[Network]:
    made = Network()
    try:
        for number, name in enumerate(names, start=1):
            made.hosts[name] = Host(made.switch, number)
        yield made
    finally:
        for namespace in (*made.hosts.values(), made.switch):
            namespace.close()


class Network:
    def __init__(self) -> None:
        self.switch, self.hosts = Namespace(), dict[str, Host]()
        self.switch.ip("link add bridge0 up type bridge")

    def partition(self, name: str, *others: str) -> None:
        """Cut a host off from these others, or from all, in both directions."""
        host = self.hosts[name]
        for other in {*(others or self.hosts)} - {name}:
            host.drop_from(self.hosts[other])
            self.hosts[other].drop_from(host)

    def heal(self) -> None:
        for host in self.hosts.values():
            host.heal()

    def replace(self, name: str) -> None:
        """Give the address of an unplugged host to a new one."""
        (old := self.hosts[name]).close()
        self.hosts[name] = Host(self.switch, old.number)
