"""Gives a gVisor sandbox outgoing network access through slirp4netns.

Every sandbox gets the same address on every host, so a restored one sees no change.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from asyncio.subprocess import PIPE
from pathlib import Path

from quiesce.sandboxes.backends.failures import HostUnusable
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.util.daemons import to_daemon

RESOLV_CONF = "nameserver 10.0.2.3\n"  # slirp4netns forwards these queries to the host's resolver


async def connected_namespace(stack: contextlib.AsyncExitStack, errors: Path) -> str:
    """Return the path of a new network namespace, which lasts until `stack` closes.

    It reaches whatever the host does, except the host's loopback.

    Args:
        errors: A file for the error output of the helper programs.
    """
    if shutil.which("slirp4netns") is None:
        raise HostUnusable(
            "a gVisor sandbox with network access needs slirp4netns on PATH. Install it, or turn "
            "the task's network off"
        )
    pid = await _start(stack, errors, "unshare", "--net", "sh", "-c", "echo; exec cat")
    await _start(
        stack, errors, "sh", "-c", 'exec "$@" 3>&1 >&2', "sh",
        "slirp4netns", "--configure", "--mtu=65520", "--disable-host-loopback", "--enable-seccomp",
        "--exit-fd=0", "--ready-fd=3", str(pid), "eth0",
    )  # fmt: skip
    return f"/proc/{pid}/ns/net"


def runsc_prefix(namespace: str) -> list[str]:
    """Return the words to put before a `runsc` command that starts a sandbox in this namespace.

    Debian's runsc takes any namespace with net.core.rmem_default for the host's, and recent kernels
    show that setting in all of them (https://github.com/google/gvisor/issues/10704). So it is
    hidden, from this one process and only in the new namespace.
    """
    script = 'mount -t tmpfs none /proc/sys/net/core && exec "$@"'
    return ["nsenter", f"--net={namespace}", "unshare", "--mount", "sh", "-c", script, "sh"]


async def _start(stack: contextlib.AsyncExitStack, errors: Path, *command: str) -> int:
    """Start a program that prints when it is ready and exits at end of input. Return its pid."""
    with errors.open("wb") as stderr:
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=stderr, start_new_session=True
        )
    assert process.stdin is not None
    assert process.stdout is not None
    stack.push_async_callback(process.wait)
    stack.callback(process.stdin.close)
    if not await process.stdout.read(1):
        why = await to_daemon(errors.read_text, "utf-8", "replace")
        raise SandboxError(f"cannot connect the sandbox to the network: {why.strip()[:500]}")
    return process.pid
