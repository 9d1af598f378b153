"""Adapts NeMo Gym's sandbox providers to `ExecSandbox`."""

from __future__ import annotations

import asyncio
import json
import secrets
import shlex
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.sandboxes.backends.base import log
from quiesce.sandboxes.backends.inside.files import TEMPORARY
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.util.daemons import to_daemon

CALL_S, POLL_S = 120, 2.0  # the time limit of one `exec`, and the longest polling interval
POLL_FAILURES = 5  # in a row, so that one lost response does not cost hours of work
# The `mv` keeps a provider's retry from starting the command twice. Most commands end during the
# `for` loop, and so need no further poll.
START = """\
if mv {at}.new {at}.in 2>/dev/null; then
  ({command} <{at}.in >{at}.out 2>{at}.err; echo $? >{at}.code) </dev/null >/dev/null 2>&1 &
  echo $! >{at}.pid
  for _ in 0 1 2 3 4 5 6 7 8 9; do [ -e /proc/$!/exe ] && sleep 0.03; done
fi
"""
POLL = """\
if [ -e "/proc/$(cat {at}.pid)/exe" ]; then echo runs
else cat {at}.code 2>/dev/null || echo killed; tail -c 500 {at}.err; fi
"""


class NemoGymProvider:
    """Adapts one of NeMo Gym's sandbox providers to `Provider`.

    NeMo Gym's `exec` has a time limit, runs few commands at once and carries only text. So each
    command runs in the background, with files for its input and output, and is polled.

    Args:
        provider: NeMo Gym's provider, such as `create_provider({"docker": {}})`. The sandboxes of a
            server that died are removed only if it has `serialize_handle` and `connect`.
        spec: The `SandboxSpec` of each sandbox, or a function that returns it for a task.
    """

    def __init__(self, provider: Any, spec: Any | Callable[[Mapping[str, Any]], Any]) -> None:
        self.name = f"nemo_gym_{provider.name}"
        self._provider, self._spec = provider, spec
        self._handles: dict[str, Any] = {}

    async def create(self, name: str, task: Mapping[str, Any]) -> str:
        """Create a NeMo Gym sandbox for the task, upload its initial files, and return its id."""
        spec = self._spec(task) if callable(self._spec) else self._spec
        self._handles[name] = handle = await self._provider.create(spec)
        await self._shell(handle, f"mkdir -p {TEMPORARY}")  # else an upload creates it as root
        for path, text in spec.files.items():
            await self._upload(handle, text.encode(), path)
        serialize = getattr(self._provider, "serialize_handle", None)
        container = json.dumps([handle.sandbox_id, serialize and await serialize(handle)])
        self._handles[container] = self._handles.pop(name)
        return container

    async def exec(self, container: str, command: Sequence[str], stdin: bytes) -> bytes:
        """Run a command in the sandbox, and return its stdout. Raises SandboxError if it fails."""
        handle, at = self._handles[container], f"{TEMPORARY}/{secrets.token_hex(8)}"
        await self._upload(handle, stdin, f"{at}.new")
        start, poll = START.format(at=at, command=shlex.join(command)), POLL.format(at=at)
        output, pause_s = await self._shell(handle, start + poll, detaches=True), 0.05
        while output.strip() == "runs":
            await asyncio.sleep(pause_s := min(1.5 * pause_s, POLL_S))
            output = await self._poll(handle, poll)
        code, _, errors = output.partition("\n")
        stdout = await self._download(handle, f"{at}.out") if code == "0" else None
        await self._shell(handle, f"rm -f {at}.*")
        if stdout is None:
            raise SandboxError(f"exit status {code}: {errors.strip()}")
        return stdout

    async def remove(self, container: str) -> None:
        """Close the sandbox. If an earlier server process created it, reconnect to it first."""
        handle = self._handles.pop(container, None)
        if handle is None and container.startswith("["):
            handle = await self._reconnect_orphan(*json.loads(container))
        if handle is not None:
            await self._provider.close(handle)

    async def _reconnect_orphan(self, sandbox_id: str, descriptor: Any) -> Any:
        """Connect to a sandbox that a dead server left, or log a warning and return None."""
        why = "the provider does not support reconnecting"
        if descriptor is not None:
            try:
                return await self._provider.connect(descriptor)
            except Exception as error:  # noqa: BLE001  no error type means "already gone"
                why = repr(error)
        log.warning(
            "Could not remove the sandbox %s, left by a server that died (%s). Remove it by hand "
            "if it is still running.",
            sandbox_id,
            why,
        )
        return None

    async def _poll(self, handle: Any, script: str) -> str:
        """Run a status script in the sandbox and return its stdout, retrying after errors."""
        for _ in range(POLL_FAILURES - 1):
            try:
                return await self._shell(handle, script)
            except Exception:  # noqa: BLE001  each provider has errors of its own
                await asyncio.sleep(POLL_S)
        return await self._shell(handle, script)

    async def _shell(self, handle: Any, script: str, *, detaches: bool = False) -> str:
        """Run a script and return its stdout. `detaches` lets its background jobs survive."""
        run = self._provider.exec
        # If a provider has this variant, its plain `exec` may kill background processes.
        if detaches:
            run = getattr(self._provider, "exec_with_background_services", run)
        result = await run(handle, script, timeout_s=CALL_S)
        if result.return_code:
            raise SandboxError(f"exit status {result.return_code}: {(result.stderr or '')[-500:]}")
        return result.stdout or ""

    async def _upload(self, handle: Any, data: bytes, target: str) -> None:
        """Write the bytes to the file `target` in the sandbox."""
        with tempfile.TemporaryDirectory(prefix="quiesce-") as folder:
            await to_daemon(_write, file := Path(folder, "file"), data)
            await self._provider.upload_file(handle, file, target)

    async def _download(self, handle: Any, source: str) -> bytes:
        """Return the bytes of the file `source` in the sandbox."""
        with tempfile.TemporaryDirectory(prefix="quiesce-") as folder:
            await self._provider.download_file(handle, source, file := Path(folder, "file"))
            return await to_daemon(_read, file)


def _write(file: Path, data: bytes) -> None:
    """Write the bytes to a file that every user can read."""
    file.write_bytes(data)
    file.chmod(0o644)  # the uploaded copy may be owned by root


def _read(file: Path) -> bytes:
    """Return a downloaded file's bytes. Raise SandboxError unless it is a regular file."""
    if file.is_symlink() or not file.is_file():  # `docker cp` copies a link as a link
        raise SandboxError("the command's output file in the sandbox is no longer a regular file")
    return file.read_bytes()
