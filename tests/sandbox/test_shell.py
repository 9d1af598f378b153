"""To a program, the stand-in shell and replayed commands look like the real ones."""

import asyncio
import os
import select
import shutil
import signal

import pytest

from quiesce.sandbox import Exit
from quiesce.sandboxes.backends.inside import shell
from quiesce.sandboxes.program.commands import COMMAND_BYTES
from quiesce.testing import check_program
from tests.sandboxes import HELPERS, Lab, on_both, opened


@on_both
@pytest.mark.sampled(1)
def test_shells_behave_as_real_ones_when_recorded_and_when_replayed(kind, tmp_path):
    lab = Lab(kind, tmp_path)
    shutil.copy(HELPERS / "shell_cases.py", lab.image)

    async def reward(finished):
        assert (finished.output, (await finished.run("cat ran")).output) == ("[]\n", "once\n")
        return 1.0

    try:
        report = check_program(
            [lab.python, "shell_cases.py", "{url}"],
            sandbox=lab.sandbox, model=["one", "two"], reward=reward, resume="replay", limit_s=60,
        )  # fmt: skip
        assert "2 cuts, 2 replayed" in str(report)
        assert lab.folders() == []
    finally:
        lab.containers.remove_all()


@on_both
async def test_a_recorded_command_is_printed_and_not_run(kind, tmp_path):
    async def door(reader, writer):
        await reader.readuntil(b"touch ran")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n1 4\nout\n2 4\nerr\nx 3\n-15")
        writer.close()
        await writer.wait_closed()

    server = await asyncio.start_server(door, "127.0.0.1", 0)
    async with server, opened(kind, tmp_path) as lab:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/key"
        box = await lab.start(command=["sh", "-c", "touch ran"], door=url)
        assert await box.program.wait() == Exit(-15, "out\nerr\n")
        await box.sh("test ! -e ran")


@on_both
async def test_a_program_does_not_inherit_its_servers_ignored_signals(lab):
    before = signal.signal(signal.SIGQUIT, signal.SIG_IGN)
    try:
        box = await lab.start()
        ignored = int((await box.run("grep", "SigIgn", "/proc/self/status")).split()[1], 16)
    finally:
        signal.signal(signal.SIGQUIT, before)
    assert not ignored & 1 << signal.SIGQUIT - 1


def test_output_is_recorded_before_the_program_can_read_it():
    (source, command), (program, ours) = pipes = os.pipe(), os.pipe()
    os.write(command, b"x")
    unread = [select.select([program], [], [], 0)[0] for _ in shell.copy({source: ours}, 0)]
    assert (unread, os.read(program, 9)) == ([[]], b"x")
    for fd in (*pipes[0], *pipes[1]):
        os.close(fd)


def test_output_in_tiny_chunks_leaves_room_in_the_record_for_the_exit_code(monkeypatch):
    class Door:
        sent_bytes = 0

        def frame(self, kind, data):
            self.sent_bytes += len(b"%s %d\n%s" % (kind, len(data), data))

    monkeypatch.setattr(os, "waitpid", lambda *_: (1, 0))
    monkeypatch.setattr(shell, "copy", lambda *_: [(1, b"x")] * 500_000)
    assert shell.pump(door := Door(), 1, {}) == 0
    assert 0 < door.sent_bytes < COMMAND_BYTES - 1000
