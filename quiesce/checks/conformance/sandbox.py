"""The conformance suite for a `CommandSandbox` (`quiesce.testing`)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from quiesce.checks.conformance.plugin import in_loop
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    ExecRequest,
    ExecResult,
    IncompleteState,
    Launch,
    Program,
    SandboxError,
    State,
    saves_processes,
)
from quiesce.storage.disk.contents import Contents

ALL_BYTES = bytes(range(256)) * 1024
# A background shell that counts in memory, and keeps printing to the command that started it.
COUNTER = """(n=0; while :; do until rm request 2>/dev/null; do sleep 0.05; done
n=$((n + 1)); echo $n; echo $n > new; mv new response; done) &"""
COUNT = ": > request; until [ -e response ]; do sleep 0.05; done; cat response; rm response"
# A program that makes two model calls, with the port and path of its gateway as arguments.
CALLER = r"""echo started >> log; for turn in 1 2; do exec 3<>/dev/tcp/$1/$2
printf 'GET %s/%s HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n' $3 $turn >&3
tail -n 1 <&3 >> log; done; cat log; exit 7"""
_Saved = tuple[State, Contents]


class _Instance:
    """One sandbox under test."""

    program: Program

    def __init__(self, sandbox: CommandSandbox, stack: contextlib.AsyncExitStack) -> None:
        self.sandbox, self._stack = sandbox, stack
        self.name, self.contents = f"conformance-{secrets.token_hex(6)}", Contents()

    async def exec(self, script: str, **options: Any) -> ExecResult:
        return await self.sandbox.exec(self.name, ExecRequest(["sh", "-c", script], **options))

    async def output(self, script: str, **options: Any) -> list[str]:
        result = await self.exec(script, **options)
        assert result.code == 0, f"`{script}` failed: {result}"
        return result.stdout.decode().split()

    async def save(self, *, files_only: bool = False) -> _Saved:
        save = self.sandbox.save_files if files_only else self.sandbox.save
        state = await save(self.name, self.contents)
        if state.external:
            for _ in range(2):  # `forget` must be idempotent
                self._stack.push_async_callback(self.sandbox.forget, [state])
        return evolve(state, value=json.loads(json.dumps(state.value))), self.contents


_Start = Callable[..., Awaitable[_Instance]]


class SandboxConformance:
    """A pytest suite that checks a `CommandSandbox`. Subclass it and implement `make`.

    The image needs bash and coreutils. Each restore uses a new object, as it would after a crash.

    Attributes:
        task: The task that every `Launch` has.
        door_host: An address of this host that the sandbox can reach.
        no_programs: Why the sandbox is only used as a tool. This leaves out the test of programs.
        limit_s: The time limit of each test.
        folder: An empty folder for the current test.
    """

    task: Mapping[str, Any] = {}
    door_host, no_programs, limit_s = "127.0.0.1", "", 300.0
    folder: Path

    @pytest.fixture(autouse=True)
    def _folder(self, tmp_path: Path) -> None:
        self.folder = tmp_path

    def make(self) -> CommandSandbox:
        """Return a new object, with the same image each time."""
        raise NotImplementedError

    def run(self, main: Callable[[_Start], Awaitable[None]]) -> None:
        """Run a test within the time limit, then remove its sandboxes and states."""
        sandboxes, states = contextlib.AsyncExitStack(), contextlib.AsyncExitStack()

        async def start(saved: _Saved | None = None, **launch: Any) -> _Instance:
            box, (state, contents) = _Instance(self.make(), states), saved or (None, Contents())
            for digest in state.contents if state else ():  # a snapshot stores nothing else
                box.contents.add(contents.get(digest))
            sandboxes.push_async_callback(box.sandbox.stop, box.name)
            box.program = await box.sandbox.start(
                Launch(name=box.name, task=self.task, **launch), state, box.contents
            )
            return box

        async def run_test() -> None:
            async with asyncio.timeout(2 * self.limit_s), states, sandboxes:
                await asyncio.wait_for(main(start), self.limit_s)

        asyncio.run(run_test())

    @in_loop
    async def test_commands_and_files_work_until_it_stops(self, start: _Start) -> None:
        """Check streams, exit codes, options, time limits, file transfers and `stop`."""
        box = await start(env={"A": "launch", "B": "launch"})
        result = await box.exec("cat; echo error >&2; exit 3", stdin=ALL_BYTES)
        assert result == ExecResult(3, ALL_BYTES, b"error\n")
        seen = await box.output("pwd; echo $A $B; cat", cwd="/tmp", env={"B": "command"})
        assert seen == ["/tmp", "launch", "command"]
        assert (await box.sandbox.exec(box.name, ExecRequest(["no-such-program"]))).code == 127
        assert (await box.exec("sleep 9999", timeout_s=0.1)).timed_out
        await box.sandbox.write_file(box.name, "new folder/é", ALL_BYTES)
        await box.output("cp new*/* /tmp/copy")
        assert await box.sandbox.read_file(box.name, "/tmp/copy") == ALL_BYTES
        with pytest.raises(SandboxError):
            await box.sandbox.read_file(box.name, "missing")
        await box.sandbox.stop(box.name)
        with pytest.raises(SandboxError):
            await box.exec("true")

    @in_loop
    async def test_a_state_starts_independent_sandboxes(self, start: _Start) -> None:
        """Check that a state has the files of its instant, and outlives its sandbox."""
        box = await start()
        await box.output("echo 1 > a; echo 1 > gone; ln a hard; ln -s a soft; chmod 741 a")
        await box.save()
        await box.output("echo 2 > a; rm gone; echo 3 > /tmp/b; echo 4 > ~/c")
        saved = await box.save()
        await box.output("echo later > a")
        await box.sandbox.stop(box.name)
        first, second = await asyncio.gather(start(saved), start(saved))
        assert await first.output("echo fork > a; cat hard soft") == ["fork", "fork"]
        seen = await second.output("test ! -e gone && cat hard /tmp/b ~/c && stat -c %a a")
        assert seen == ["2", "3", "4", "741"]

    @in_loop
    async def test_a_process_comes_back_or_the_save_is_refused(self, start: _Start) -> None:
        """Check that no state silently loses a process, and that `save_files` leaves them out."""
        box = await start()
        assert await box.sandbox.processes(box.name) == []
        await box.output(f"echo kept > file; {COUNTER}")
        assert await box.output(COUNT) == ["1"]
        assert await box.sandbox.processes(box.name)
        clean = await start(await box.save(files_only=True))
        assert await clean.sandbox.processes(clean.name) == []
        assert await clean.output("cat file") == ["kept"]
        if not saves_processes(box.sandbox):
            with pytest.raises(IncompleteState):
                await box.save()
            return
        slow = "echo once >> log; until [ -e go ]; do sleep 0.05; done; cat log"
        running = asyncio.create_task(box.output(slow, id="slow"))
        await box.output("until [ -s log ]; do sleep 0.05; done")
        restored = await start(await box.save())
        for each in (box, restored):
            assert await each.output(f": > go; {COUNT}") == ["2"]
        assert await running == await restored.output(slow, id="slow") == ["once"]

    @in_loop
    async def test_a_program_reaches_its_gateway(self, start: _Start) -> None:
        """Check a program's calls. If processes are saved, it is restored during each of them."""
        if self.no_programs:
            pytest.skip(self.no_programs)
        calls = asyncio.Queue[tuple[bytes, asyncio.StreamWriter]]()

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            stack.callback(writer.close)
            calls.put_nowait(((await reader.readuntil(b"\r\n\r\n")).split()[1], writer))

        async def launch(saved: _Saved | None, key: str) -> _Instance:
            server = await asyncio.start_server(accept, self.door_host, 0)
            stack.callback(server.close)
            host, port = self.door_host, str(server.sockets[0].getsockname()[1])
            command = ["env", "-u", "QUIESCE_DOOR", "bash", "-c", CALLER, "-", host, port, key]
            return await start(saved, command=command, door=f"http://{host}:{port}{key}")

        with contextlib.ExitStack() as stack:
            box = await launch(None, key := "/first")
            for turn in (1, 2):
                path, writer = await calls.get()
                assert path.decode() == f"{key}/{turn}"
                if saves_processes(box.sandbox):
                    saved = await box.save()
                    await box.sandbox.stop(box.name)
                    box = await launch(saved, key := f"/restore{turn}")
                    path, writer = await calls.get()
                    assert path.decode() == f"{key}/{turn}"
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n%d\n" % turn)
                writer.close()
            ended = await box.program.wait()
        assert (ended.code, ended.output.split()) == (7, ["started", "1", "2"])
        assert (await box.program.run(["cat", "log"])).output == ended.output
