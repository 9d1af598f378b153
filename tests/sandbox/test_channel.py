"""The tests of container sandboxes that need no container engine."""

import asyncio
import contextlib
import socket

import pytest

from quiesce.sandbox import ContainerSandbox, GvisorSandbox, SandboxDied, SandboxError
from quiesce.sandboxes.backends.channel import Channel, ChannelState
from quiesce.sandboxes.backends.inside import multiplexer as frames
from tests.sandboxes import as_tool


@contextlib.asynccontextmanager
async def channel_that_receives(data):
    ours, theirs = socket.socketpair()
    with theirs:
        channel = Channel(*await asyncio.open_connection(sock=ours), "", ())
        theirs.sendall(data)
        async with contextlib.aclosing(channel):
            yield channel


def frame(kind, payload):
    return frames.HEADER.pack(kind, 0, len(payload)) + payload


async def test_a_restore_that_lacks_a_process_fails():
    saved = ChannelState(processes=[(2, 1, "tmux"), (3, 2, "redis")])
    async with channel_that_receives(
        frame(frames.FREEZE, b'{"processes": [[2, 1, "tmux"]]}')
    ) as channel:
        with pytest.raises(SandboxError, match="redis"):
            await channel.start(saved, end_processes=False)


async def test_a_command_that_ended_during_the_save_does_not_run_again():
    async with channel_that_receives(frame(frames.FREEZE, b'{"processes": []}')) as channel:
        await channel.start(ChannelState(responses={"build": b"done"}), end_processes=False)
        assert await channel.send(b"make", "build") == b"done"


@pytest.mark.parametrize("data", [b"\xff" * 99, frame(frames.OPEN, b"x")], ids=["length", "port"])
async def test_a_sandbox_that_breaks_the_protocol_counts_as_dead(data):
    async with channel_that_receives(data) as channel:
        with pytest.raises(SandboxDied):
            await channel.send(b"request")


@pytest.mark.parametrize("kind", [ContainerSandbox, GvisorSandbox])
@pytest.mark.parametrize(
    ("name", "value"),
    [("image", "--rm"), ("image", ""), ("workspace", "app"), ("cpus", 0), ("memory_bytes", "2g")],
)
def test_the_error_for_an_invalid_argument_names_it(kind, name, value):
    with pytest.raises(ValueError, match=name):
        kind(**{"image": "debian", name: value})


def test_the_error_for_a_missing_container_engine_names_it(tmp_path):
    with pytest.raises(SandboxError, match="podman"):
        ContainerSandbox("debian", engine=tmp_path / "podman")


async def test_a_start_that_cannot_write_to_scratch_raises_sandbox_error(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(SandboxError):
        async with as_tool(ContainerSandbox("image", engine="true", scratch=tmp_path / "file")):
            pass
