"""A real Ray cluster. Each node has its own network, processes and disk, and no route outside."""

import contextlib
import ctypes
import itertools
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import httpx

from quiesce.demo.local_ray import environment, private_home
from tests.fresh import REPOSITORY
from tests.hosts.network import DIES_WITH_US, Host, Network
from tests.jobs.model import wait_until
from tests.jobs.support import descendants

DISK = "/srv"  # where each node mounts its own tmpfs
BIN = Path(sys.executable).parent
S3_PORT, GCS_PORT = 9000, 6379
RELAY = "ray::Relay"  # The name of the relay's process.
APPENDER = "ray::Appender"
USER_FILES = ("tests/cluster_jobs/trainer.py", "tests/jobs/agents.py", "benchmarks/workload.py")
CLONE_NEWNET = 0x40000000


class Node(Host):
    """A machine. `disk` is the path at which the test sees its disk."""

    def __init__(self, switch, number, variables, logs):
        super().__init__(switch, number)
        self.ip("route add default dev eth0")  # Ray finds its own address by the default route.
        self.start("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sleep", "inf")
        wait_until(lambda: "sleep" in descendants(self._processes[-1].pid).values())
        [self._init] = descendants(self._processes[-1].pid)
        self._enter = ["nsenter", f"--target={self._init}", "--net", "--mount", "--pid"]
        subprocess.run([*self._enter, "mount", "-t", "tmpfs", "disk", DISK], check=True)
        self.disk, self.log = Path(f"/proc/{self._init}/root{DISK}"), logs / f"node{number}.log"
        private_home(self.disk)
        self._variables = {**variables, "HOME": DISK, "TMPDIR": DISK}

    def run(self, *command, cwd=".", **pipes):
        """Start a command on this node. Its output goes to `log`, unless `pipes` redirects it."""
        words = [*DIES_WITH_US, *self._enter, f"--wdns={DISK}/{cwd}", *map(str, command)]
        with self.log.open("a") as log:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **pipes}
            process = subprocess.Popen(words, env=self._variables, text=True, **pipes)
        self._processes.insert(0, process)  # It is closed last, when the namespace has ended it.
        return process

    def start_ray(self, *options):
        self._ray = self.run(
            BIN / "ray", "start", "--block", f"--node-ip-address={self.address}", "--num-cpus=1",
            f"--object-store-memory={200 * 2**20}", "--disable-usage-stats", *options,
        )  # fmt: skip

    def wait_for_ray(self):
        wait_until(lambda: "block forever" in self.log.read_text() or self._ray.poll() is not None)
        assert self._ray.poll() is None, self.log.read_text()

    def terminate_ray(self):
        """Send SIGTERM to `ray start` alone, as Kubernetes does."""
        os.kill(next(iter(descendants(self._ray.pid))), signal.SIGTERM)

    def processes(self):
        """Return the name of each process on this node, by its pid outside of the node."""
        # The pid of a process that has ended may belong to another one by now.
        return descendants(*(top.pid for top in self._processes if top.returncode is None))

    def servers(self):
        return {name for name in self.processes().values() if "/" in name}

    def runs(self, name_prefix):
        return any(name.startswith(name_prefix) for name in self.processes().values())

    def signal(self, name_prefix, number):
        pids = [pid for pid, name in self.processes().items() if name.startswith(name_prefix)]
        assert pids, self.processes()
        for pid in pids:
            os.kill(pid, number)

    def power_off(self):
        self.unplug()
        self.close()


class Cluster:
    """Ray nodes, and the host `services`, in whose network the test itself runs."""

    def __init__(self, stack, logs):
        self._stack, self._logs, self._numbers = stack, logs, itertools.count(1)
        self._switch, self.nodes = Network().switch, []
        stack.callback(self._switch.close)
        self._variables = environment() | {
            "PATH": f"{BIN}:{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1",
            "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "300",
            "RAY_worker_niceness": "0",
            "RAY_raylet_start_wait_time_s": "300",
            "RAY_health_check_period_ms": "1000",
            "RAY_health_check_timeout_ms": "4000",
            "AWS_ENDPOINT_URL": f"http://10.0.0.1:{S3_PORT}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(8),
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self.services = self._new_node()
        own = stack.enter_context(open("/proc/thread-self/ns/net"))  # noqa: SIM115
        stack.callback(_join_network, own)
        with open(f"/proc/{self.services.pid}/ns/net") as theirs:
            _join_network(theirs)

    def _new_node(self):
        node = Node(self._switch, next(self._numbers), self._variables, self._logs)
        self._stack.callback(node.close)
        return node

    def start(self, size, *head_options):
        """Start a new Ray cluster on new machines."""
        self.head = self._new_node()
        self.head.start_ray(
            "--head", f"--port={GCS_PORT}", "--include-dashboard=false", *head_options
        )
        self.head.wait_for_ray()
        self.nodes = [self.head]
        for _ in range(size - 1):
            self.add_node()

    def start_bucket(self, root="run7"):
        """Start an S3 server once, and return the option with which a `Trainer` uses it."""
        services = self.services
        if not services.log.exists():
            services.run(sys.executable, "-m", "moto.server", "-H", services.address, "-p", S3_PORT)
        wait_until(lambda: "Running on" in services.log.read_text())
        bucket = f"http://{services.address}:{S3_PORT}/jobs"
        httpx.put(bucket, timeout=None, trust_env=False).raise_for_status()
        return f"folder=quiesce.object_store.BucketStore('s3://jobs/{root}', 'run')"

    def add_node(self):
        self.nodes.append(node := self._new_node())
        node.start_ray(f"--address={self.head.address}:{GCS_PORT}")
        node.wait_for_ray()
        return node

    def node_of(self, server):
        """Return the server's node. If the server is restarting, wait for that."""
        while len(nodes := [node for node in self.nodes if server in node.servers()]) != 1:
            time.sleep(0.1)
        return nodes[0]

    def servers(self):
        return {name for node in self.nodes for name in node.servers()}

    def project(self, name):
        """Put the user's code into a folder that only the head has, and return that folder."""
        (folder := self.head.disk / name).mkdir(exist_ok=True)
        for file in USER_FILES:
            shutil.copy(REPOSITORY / file, folder)
        return folder


def _join_network(namespace):
    """Move this thread, and the threads that it starts from now on, into a network namespace."""
    assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0


class Trainer:
    """Runs trainer.py on the head. `options` is the source of further arguments for its `Job`."""

    def __init__(self, cluster, name, model, options):
        self.root, self._log = cluster.project(name) / "run", cluster.head.log
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._process = cluster.head.run(
            sys.executable, "trainer.py", model.url, options, cwd=name, **pipes
        )

    def send(self, expression):
        print(expression, file=self._process.stdin, flush=True)

    def receive(self):
        line = self._process.stdout.readline()
        assert line, self._log.read_text()[-8000:]
        return json.loads(line)

    def call(self, expression):
        """Evaluate an expression in the trainer, await it if needed, and return its value."""
        self.send(expression)
        return self.receive()

    def wait(self):
        return self._process.wait()

    def finish(self):
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()
        return self.wait()
