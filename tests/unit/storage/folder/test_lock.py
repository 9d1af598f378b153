"""A root's lock belongs to a single process, and errors name its holder (F6.1)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from quiesce.storage.disk import durable
from quiesce.storage.folder.root import describe_holder
from quiesce.storage.folder.store import FolderStore

REPO = Path(__file__).parents[4]
OPENS = """
import asyncio, os, subprocess, sys
from quiesce.storage.folder.store import FolderStore
store = FolderStore(sys.argv[1])
asyncio.run(store.open())
"""
# A trainer that forks a data-loader worker and dies. The worker prints whether it holds the root.
FORKS = (
    OPENS
    + """
if os.fork() == 0:
    print(os.getpid(), store._root.taken, flush=True)
    sys.stdin.read()
os._exit(0)
"""
)
# A trainer that passes the lock's descriptor to a child, as a fork in C code would, and dies.
HANDS_DOWN = (
    OPENS
    + """
fd = store._root._lock._fd
child = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], pass_fds=[fd])
print(child.pid, os.getpid(), flush=True)
os._exit(0)
"""
)


@contextmanager
def orphan(script: str, root: Path) -> Iterator[list[str]]:
    """Run a script and yield the words that it printed. Its child lives until the block exits."""
    trainer = subprocess.Popen(
        [sys.executable, "-c", script, str(root)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": str(REPO)},
    )
    assert trainer.stdin is not None
    assert trainer.stdout is not None
    try:
        words = trainer.stdout.readline().split()
        assert trainer.wait() == 0
        yield words
    finally:
        trainer.stdin.close()  # The child exits when its stdin closes.
        trainer.stdout.read()  # This returns once the child has exited.
        trainer.stdout.close()


def test_a_forked_child_does_not_keep_the_root_in_use(tmp_path: Path) -> None:
    async def main() -> None:
        store = FolderStore(tmp_path)
        await store.open()
        await store.close()

    with orphan(FORKS, tmp_path) as (child, taken):
        os.kill(int(child), 0)
        assert taken == "False", "the child knows that it has no root"
        asyncio.run(main())


def test_a_forked_child_does_not_release_the_parents_lock(tmp_path: Path) -> None:
    """The parent keeps the lock when a child closes its inherited copy, by exit or by `close`."""
    script = (
        OPENS
        + """
if os.fork() == 0:
    asyncio.run(store.close())
    os._exit(0)
os.wait()
try:
    asyncio.run(FolderStore(sys.argv[1]).open())
except BlockingIOError as error:
    print(error)
"""
    )
    said = subprocess.run(
        [sys.executable, "-c", script, str(tmp_path)],
        capture_output=True,
        text=True,
        check=True,
        env=os.environ | {"PYTHONPATH": str(REPO)},
    ).stdout
    assert "in use by pid" in said


def test_the_error_names_the_actual_lock_holder_and_how_to_inspect_it(tmp_path: Path) -> None:
    with orphan(HANDS_DOWN, tmp_path) as (child, trainer):
        with pytest.raises(BlockingIOError) as caught:
            asyncio.run(FolderStore(tmp_path).open())
        said = str(caught.value)
        assert re.search(
            rf"in use by pid {child} \(.*sys\.stdin\.read\(\)\), a child that has the lock of "
            rf"pid {trainer} on {re.escape(socket.gethostname())} since 20..-.*; "
            rf"inspect it: ps -fp {child}, and end it",
            said,
        ), said
        assert "must be writable" not in said


HELD = "pid 12 on here since 2026-01-02 03:04:05 +0000"
THERE = HELD.replace("here", "there")
UNSEEN = (
    "which is not seen here: it is another user's, or in another container that has this root; "
    "there, run as root: fuser -v /root/lock"
)


@pytest.mark.parametrize(
    ("text", "found", "said"),
    [
        (HELD, {12: "python train.py"}, f"{HELD} (python train.py); inspect it: ps -fp 12"),
        (
            HELD,
            {34: "worker", 35: "worker"},
            f"pid 34 (worker), pid 35 (worker), a child that has the lock of {HELD}; "
            f"inspect it: ps -fp 34,35, and end it",
        ),
        (THERE, {}, f"{THERE}; on that host, run: ps -fp 12"),
        (THERE, {12: "somebody else's"}, f"{THERE}; on that host, run: ps -fp 12"),
        (HELD, {}, f"{HELD}, {UNSEEN}"),
        ("", {}, f"another process, {UNSEEN}"),
    ],
)
def test_each_description_of_a_holder_explains_how_to_find_it(
    text: str, found: dict[int, str], said: str
) -> None:
    assert describe_holder(text, found, "here", Path("/root/lock")) == said


@pytest.mark.parametrize("step", ["names_in", "replace_content", "rename_noreplace"])
async def test_a_failed_open_does_not_block_the_next_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """Whatever fails after the lock is taken, the same process gets it on its next try. A full
    disk that prevents recording the root's holder does no harm."""
    real = getattr(durable, step)

    for fails_at in itertools.count():
        calls = itertools.count()

        def failing(*arguments: Any, at: int = fails_at, calls: Any = calls) -> Any:
            if next(calls) == at:
                raise OSError(errno.ENOSPC, "injected")
            return real(*arguments)

        monkeypatch.setattr(durable, step, failing)
        store = FolderStore(tmp_path)
        with contextlib.suppress(OSError):
            await store.open()
            await store.close()
        reached = next(calls) > fails_at
        await store.open()
        await store.close()
        if not reached:
            return
