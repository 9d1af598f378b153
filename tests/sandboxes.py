"""Shared helpers for tests with real sandboxes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from attrs import frozen

from quiesce.sandbox import (
    Contents,
    ExecRequest,
    ExecSandbox,
    Launch,
    OverlaySandbox,
    Program,
    SandboxError,
    State,
)
from quiesce.sandboxes.backends import bubblewrap

HELPERS = Path(__file__).parent / "sandbox"
# Containers get the oldest Python that they support, if pyenv has it.
_OLDEST = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")).glob("versions/3.8.*/bin")
PYTHON = next((path / "python3" for path in _OLDEST), Path(sys.executable)).resolve()
NO_DOOR = "http://127.0.0.1:0/key"  # Nothing can listen on port 0.
IMAGE = {"a": "a\n", "b": "b\n", "old/a": "old a\n", "old/deep/b": "deep b\n"}


def why_no_overlay() -> str:
    try:
        bubblewrap.find()
    except SandboxError as error:
        return str(error)
    return ""


needs_bubblewrap = pytest.mark.skipif(bool(why_no_overlay()), reason=why_no_overlay())
needs_containers = pytest.mark.skipif(
    os.geteuid() != 0 or bool(why_no_overlay()), reason=why_no_overlay() or "a container needs root"
)
KINDS = [
    pytest.param("overlay", marks=needs_bubblewrap),
    pytest.param("exec", marks=needs_containers),
]
on_both = pytest.mark.parametrize("kind", KINDS)
# "layered" is an OverlaySandbox with copy_image=False, which detects changes differently.
on_all = pytest.mark.parametrize("kind", [*KINDS, pytest.param("layered", marks=needs_bubblewrap)])


class Containers:
    """A `Provider` of real containers, made by container.sh. `flags` go to its `run` command."""

    def __init__(self, folder: Path, image: Path, flags: Sequence[str] = (), user: int = 0) -> None:
        self.folder, self.image, self._flags, self._user = folder, image, flags, str(user)
        self.command = ["bash", str(HELPERS / "container.sh"), str(folder), str(PYTHON.parents[1])]

    async def create(self, name: str, task: Mapping[str, Any]) -> str:
        await self._call("run", *self._flags, "--name", name, str(self.image))
        return name

    async def exec(self, container: str, command: Sequence[str], stdin: bytes) -> bytes:
        return await self._call("exec", "--user", self._user, container, *command, stdin=stdin)

    async def remove(self, container: str) -> None:
        await self._call("rm", container)

    def remove_all(self) -> None:
        for left in self.folder.glob("*"):
            subprocess.run([*self.command, "rm", left.name], check=True)

    def install_as(self, program: Path) -> None:
        program.write_text(f'#!/bin/sh\nexec {shlex.join(self.command)} "$@"\n')
        program.chmod(0o755)

    async def _call(self, *words: str, stdin: bytes = b"") -> bytes:
        done = await asyncio.to_thread(
            subprocess.run, [*self.command, *words], input=stdin, capture_output=True, check=False
        )
        if done.returncode:
            raise RuntimeError(f"{done.returncode}: {done.stderr.decode()[-500:]}")
        return done.stdout


@frozen
class Box:
    """A started sandbox."""

    lab: Lab
    name: str
    program: Program

    async def run(self, *command: str) -> str:
        ended = await self.program.run(command)
        assert ended.code == 0, ended.output
        return ended.output

    async def sh(self, script: str) -> str:
        return await self.run("bash", "-ec", script)

    async def py(self, script: str) -> str:
        return await self.run(self.lab.python, "-ISc", script)

    async def tree(self, folder: str = ".") -> dict[str, Any]:
        lister = (HELPERS / "lister.py").read_text()
        return json.loads(await self.run(self.lab.python, "-ISc", lister, folder))

    async def save(self) -> State:
        return await self.lab.sandbox.save(self.name, self.lab.contents)

    async def put(self, state: State) -> None:
        await self.lab.sandbox.put(self.name, state, self.lab.contents)


class Lab:
    """An image and a `Sandbox` of the given kind over it. `options` are passed to the sandbox."""

    def __init__(self, kind: str, folder: Path, **options: Any) -> None:
        self.image, self.scratch, self.contents = folder / "image", folder / "scratch", Contents()
        for name, text in IMAGE.items():
            (self.image / name).parent.mkdir(parents=True, exist_ok=True)
            if not (self.image / name).exists():
                (self.image / name).write_text(text)
        self.containers = Containers(folder / "containers", self.image)
        self.names, self._numbers = list[str](), itertools.count()
        options["scratch"] = self.scratch
        if kind != "exec":
            self.python = str(Path(sys.executable).resolve())
            self.sandbox: Any = OverlaySandbox(self.image, copy_image=kind == "overlay", **options)
        else:
            self.python = str(PYTHON)
            provider = options.pop("provider", self.containers)
            options.setdefault("ignore_paths", "/usr")  # It is the host's /usr, which is large.
            self.sandbox = ExecSandbox(provider, python=self.python, **options)

    async def start(
        self, state: State | None = None, command: Sequence[str] = ("true",), **more: Any
    ) -> Box:
        self.names.append(name := f"box-{os.getpid()}-{id(self)}-{next(self._numbers)}")
        given = {"task": {}, "env": {}, "files": {}, "door": NO_DOOR, **more}
        launch = Launch(name=name, command=command, **given)
        return Box(self, name, await self.sandbox.start(launch, state, self.contents))

    async def stop(self) -> None:
        while self.names:
            await self.sandbox.stop(self.names.pop())

    def folders(self) -> list[Path]:
        """Return the folders of all existing sandboxes and containers."""
        return sorted([*self.scratch.glob("*/*"), *self.containers.folder.glob("*")])


@contextlib.asynccontextmanager
async def opened(kind: str, folder: Path, **options: Any) -> AsyncIterator[Lab]:
    lab = Lab(kind, folder, **options)
    try:
        yield lab
    finally:
        try:
            await lab.stop()
        finally:
            lab.containers.remove_all()


def processes_with(word: str) -> Iterator[int]:
    """Yield the ids of the processes whose command line contains `word`."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if word.encode() in path.read_bytes():
                yield int(path.parent.name)


@frozen
class ToolBox:
    """A sandbox without a program."""

    sandbox: Any
    name: str
    contents: Contents

    async def sh(self, script: str, **options: Any) -> str:
        done = await self.sandbox.exec(self.name, ExecRequest(["sh", "-ec", script], **options))
        assert done.code == 0, done
        return done.stdout.decode()

    async def save(self) -> tuple[State, Contents]:
        return await self.sandbox.save(self.name, self.contents), self.contents


@contextlib.asynccontextmanager
async def as_tool(
    sandbox: Any, saved: tuple[State, Contents] | None = None, **launch: Any
) -> AsyncIterator[ToolBox]:
    name, (state, contents) = os.urandom(6).hex(), saved or (None, Contents())
    try:
        await sandbox.start(Launch(name=name, **{"task": {}, **launch}), state, contents)
        yield ToolBox(sandbox, name, contents)
    finally:
        await sandbox.stop(name)


MAPPER = """
import mmap, os, time
mapped = mmap.mmap(os.open("many/3", os.O_RDWR), 0)
while not os.path.exists("/tmp/go"): time.sleep(0.02)
mapped[:] = b"mapped\\n"
open("/tmp/done", "w").close()
time.sleep(9999)
"""


async def check_saves_of_many_files(sandbox: Any, python: str, image_file: str) -> None:
    """Check that saves see each kind of change, with enough files that scans rely on inotify."""
    steps = {
        "first": "mkdir many; cd many; seq 600 | xargs touch; echo first > 1; echo 123456 > 3",
        "edited": "echo edited > many/1",
        "of the image": f"echo of the image > {image_file}",
        "linked": "ln many/2 link; echo linked > link; rm link",
        "moved": "mkdir -p n/m; echo moved > n/m/f; mv n o",
        "again": f"echo again > o/m/f; {python} -ISBc {shlex.quote(MAPPER)} &",
        "mapped": ": > /tmp/go; until [ -e /tmp/done ]; do sleep 0.02; done",
    }
    async with as_tool(sandbox) as box:
        for text, script in steps.items():
            await box.sh(f"{script}\nsleep 0.03")  # Wait until the files no longer count as fresh.
            state = await sandbox.save_files(box.name, box.contents)
            assert f"{text}\n".encode() in map(box.contents.get, state.contents), text
            assert await sandbox.save_files(box.name, box.contents) == state
