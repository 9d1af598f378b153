"""Runs `quiesce.gym.serve` in a separate process, as users do."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from quiesce.demo.processes import free_ports

PROGRAM = """
import sys
from starlette.responses import PlainTextResponse
from quiesce.gym import ResourceServer, serve

app = PlainTextResponse("done")
server = ResourceServer("tools", app, root=sys.argv[1], token=None, mode="stateless")
serve(server.app, "127.0.0.1", int(sys.argv[2]), names=["tools.example"])
"""


@contextmanager
def served(root: Path, **environment: str) -> Iterator[int]:
    """Start a resource server that responds with `done`, and yield its port once it listens."""
    port = free_ports(1)[0]
    command = [sys.executable, "-c", PROGRAM, str(root), str(port)]
    more: Mapping[str, str] = os.environ | environment
    with subprocess.Popen(command, env=more, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            assert "listening on 127.0.0.1" in process.stderr.readline()
            yield port
        finally:
            process.terminate()
