"""What a program can reach from its sandbox. The tests create all targets themselves."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys

import pytest

from quiesce.sandbox import SandboxError
from quiesce.sandboxes.backends.inside import install
from tests.fresh import REPOSITORY
from tests.sandboxes import Containers, needs_bubblewrap, needs_containers, on_both, opened

CONNECT = """
import socket
for address in {addresses!r}:
    with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as s:
        if s.connect_ex(address):
            print("refused")
        else:
            s.sendall(b"x" * 500_000); s.shutdown(socket.SHUT_WR); print(s.recv(99).decode())
print(*(name for _, name in socket.if_nameindex() if name.startswith(("lo", "e"))))
"""
WITHOUT_ROOT = """
import asyncio, os, pathlib, sys
from tests.sandboxes import opened

async def main():
    async with opened("overlay", pathlib.Path(sys.argv[1])) as lab:
        box = await lab.start()
        await box.sh("rm -r old; mkdir shut; echo x > shut/f; chmod 000 shut/f shut")
        assert await (await lab.start(await box.save())).tree() == await box.tree()
    print(os.geteuid() != 0, lab.folders())

asyncio.run(main())
"""


async def count(reader, writer):
    writer.write(b"%d" % len(await reader.read()))
    writer.close()
    await writer.wait_closed()


@needs_bubblewrap
async def test_a_sandbox_reaches_only_the_gateway_and_the_allowed_ports_of_the_host(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        servers = [await asyncio.start_server(count, "127.0.0.1", 0) for _ in range(3)]
        servers.append(await asyncio.start_unix_server(count, f"\0{os.getpid()}-quiesce-test"))
        for server in servers:
            await stack.enter_async_context(server)
        door, given, other, abstract = (server.sockets[0].getsockname() for server in servers)
        lab = await stack.enter_async_context(opened("overlay", tmp_path, ports=[given[1]]))
        box = await lab.start(door=f"http://127.0.0.1:{door[1]}/key")
        said = await box.py(CONNECT.format(addresses=[door, given, other, abstract.decode()]))
        assert said.split() == ["500000", "500000", "refused", "refused", "lo"]


@needs_bubblewrap
async def test_a_program_sees_nothing_of_the_server_or_of_other_sandboxes(tmp_path, monkeypatch):
    monkeypatch.setenv("OF_THE_SERVER", "hidden")
    (tmp_path / "snapshots").mkdir()
    async with opened("overlay", tmp_path) as lab:
        other, box = await lab.start(command=["sleep", "654"]), await lab.start()
        await other.sh("touch theirs /tmp/theirs ~/theirs /dev/shm/theirs")
        seen = await box.sh(
            "env; cat /proc/*/environ /proc/*/cmdline 2>&1 | tr '\\0' ' '; ls -l /proc/self/fd\n"
            "find / -path /usr -prune -o -path /proc -prune -o -path '*/lib' -prune -o -print"
        )
    assert "/workspace/old/a" in seen
    for word in ("OF_THE_SERVER", "sleep 654", "theirs", str(tmp_path), "socket:", "/etc/shadow"):
        assert word not in seen


@needs_bubblewrap
async def test_a_program_cannot_modify_the_host(tmp_path):
    (shown := tmp_path / "shown").mkdir()
    async with opened("overlay", tmp_path, read_only=shown) as lab:
        box = await lab.start()
        assert (await box.program.run(["touch", f"{shown}/new"])).code == 1
        assert (await box.program.run(["unshare", "--user", "true"])).code == 1
        # Process 1 belongs to the sandbox tool, not to the program.
        assert (await box.program.run(["cat", "/proc/1/environ"])).code == 1
        assert await box.sh("grep -Ec '^Cap(Prm|Eff|Amb):.0{16}' /proc/self/status") == "3\n"
        mounts = [line.split() for line in (await box.sh("cat /proc/self/mountinfo")).splitlines()]
        writable = {mount[4] for mount in mounts if mount[5].startswith("rw")}
        assert await box.sh("echo x > /dev/null; echo y > /dev/stdout") == "y\n"
    writable -= {"/workspace", "/home/agent", "/tmp", "/dev", "/dev/pts"}
    if os.geteuid() != 0:  # These mounts belong to root.
        writable = {path for path in writable if not path.startswith(("/dev/", "/proc"))}
    assert writable == set()


@needs_bubblewrap
async def test_a_scratch_folder_that_others_could_see_is_refused(tmp_path):
    async with opened("overlay", tmp_path, read_only=tmp_path) as lab:
        with pytest.raises(SandboxError, match="programs would see each other"):
            await lab.start()
        next(lab.scratch.iterdir()).chmod(0o755)
        with pytest.raises(SandboxError, match="another `scratch`"):
            await lab.start()


@needs_bubblewrap
def test_the_server_needs_no_privilege(tmp_path):
    """The server runs as a non-root user without capabilities who can still read this checkout."""
    demoted = ["unshare", "--map-user=1234", "--map-group=1234"] * (os.geteuid() == 0)
    command = [*demoted, sys.executable, "-c", WITHOUT_ROOT, tmp_path]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.stdout == "True []\n", done.stderr


@on_both
async def test_a_program_that_kills_all_visible_processes_affects_only_its_own_sandbox(
    kind, tmp_path
):
    async with opened(kind, tmp_path) as lab:
        # Before killing anything, check that the shell is not in the test's PID namespace.
        ours = f'test "$(readlink /proc/self/ns/pid)" != "{os.readlink("/proc/self/ns/pid")}" &&'
        box = await lab.start(command=["env", "-i", "sh", "-c", f"{ours} pkill -9 python; exit 3"])
        assert (await box.program.wait()).code == 3
        with pytest.raises(SandboxError, match=r"has died|failed in the container"):
            await box.sh(f"{ours} kill -9 -1")
        await box.save()


@needs_containers
async def test_the_servers_own_shells_are_never_replaced(tmp_path):
    """One container stands in for both the server and the sandbox."""
    script = (REPOSITORY / "quiesce/sandboxes/backends/inside/install.py").read_text()
    async with opened("exec", tmp_path) as lab:
        _, request = lab.sandbox._installation("/.quiesce")
        box = await lab.containers.create("server", {})
        ask = script.replace("    main()", "    print(*identities(['/bin']))")
        own = await lab.containers.exec(box, [lab.python, "-c", ask], b"")
        assert install.identities(["/bin"])[0] in json.loads(request)["server"]
        request = json.dumps({**json.loads(request), "server": [own.decode().strip()]}).encode()
        with pytest.raises(RuntimeError, match="/bin is the server's own folder"):
            await lab.containers.exec(box, [lab.python, "-c", script], request)
        assert await lab.containers.exec(box, ["head", "-c4", "/bin/sh"], b"") == b"\x7fELF"


@needs_containers
async def test_a_container_that_shares_the_servers_home_is_refused(tmp_path, monkeypatch):
    """Otherwise the home folder's files would go into snapshots, and a restore would write them."""
    (home := tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(home))
    provider = Containers(tmp_path / "containers", tmp_path / "image", ["--bind", f"{home}:/root"])
    async with opened("exec", tmp_path, provider=provider, record_commands=False) as lab:
        with pytest.raises(SandboxError, match="/root is the server's own folder"):
            await lab.start()
