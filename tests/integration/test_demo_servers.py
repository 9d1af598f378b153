"""The demo's server entry points run as real processes, play a rollout, and report errors."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest

from quiesce.demo.frozenlake import turns_of
from quiesce.demo.options import Options
from quiesce.demo.processes import free_ports
from quiesce.demo.servers import TOKEN
from quiesce.demo.spec import Spec
from quiesce.participants.gym.protocol import wire
from quiesce.util.strict import read, write

pytestmark = pytest.mark.slow
SECRET = {"Authorization": "Bearer secret"}


@contextmanager
def process(module: str, port: int, *arguments: str) -> Iterator[str]:
    """Start a server, yield its URL once it gives any response, and end it with SIGTERM."""
    command = [sys.executable, "-m", module, *(arguments or ("--port", str(port)))]
    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen(command, env=os.environ | {TOKEN: "secret"}) as server:
        try:
            deadline = time.monotonic() + 60
            while not _answers(url):
                assert server.poll() is None, f"{module} ended with {server.returncode}"
                assert time.monotonic() < deadline, f"{module} does not answer"
            yield url
        finally:
            server.send_signal(signal.SIGTERM)
            server.wait(timeout=30)


def _answers(url: str) -> bool:
    try:
        httpx.get(f"{url}/health", timeout=1.0)
    except httpx.TransportError:
        time.sleep(0.05)
        return False
    return True


def spec_of(folder: Path, **ports: int) -> Spec:
    options = Options(policy="scripted", data_plane="memory")
    tokens = {"token": "secret", "run_token": "secret"}
    spec = Spec(options=options, folder=str(folder), ray_folder="", ports=ports, **tokens)
    spec.places.make()
    spec.write(spec.places.spec)
    return spec


def test_a_rollout_runs_through_separate_server_processes(tmp_path: Path) -> None:
    names = ("upstream", "sink", "policy", "tools", "agent")
    spec = spec_of(tmp_path, **dict(zip(names, free_ports(len(names)), strict=True)))
    ports, module = spec.ports, "quiesce.demo.servers"
    with ExitStack() as stack:
        model = stack.enter_context(process("quiesce.demo.scripted", ports["upstream"]))
        sink = stack.enter_context(process("tests.integration.capture_receiver", ports["sink"]))
        spec.places.sink.write_text(f"memory:{sink}")
        for name in ("policy", "tools", "agent"):
            served = process(module, ports[name], str(spec.places.spec), name)
            agent = stack.enter_context(served)
        request = wire.RunRequest(
            rollout_id="p0_g0",
            attempt_index=0,
            incarnation=1,
            lineage=0,
            expect="fresh",
            task={"seed": 3},
        )
        answer = httpx.post(f"{agent}/run", json=write(request), headers=SECRET, timeout=60)
        reply = read(wire.RunReply, answer.raise_for_status().json(), "the reply")
        assert reply.error is None
        assert reply.turns == len(reply.rows) == turns_of(3)
        assert httpx.get(f"{model}/calls").json() == {"calls": reply.turns}


def test_a_port_in_use_gives_a_clear_message(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        spec = spec_of(tmp_path, tools=port)
        second = subprocess.run(
            [sys.executable, "-m", "quiesce.demo.servers", str(spec.places.spec), "tools"],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert second.returncode == 2
    assert f"cannot listen on 127.0.0.1:{port}" in second.stderr
    assert "Traceback" not in second.stderr
