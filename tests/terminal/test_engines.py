"""ContainerSandbox and GvisorSandbox on real engines."""

import asyncio
import base64
import contextlib
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import pytest
from msgspec import structs

from quiesce.sandbox import (
    ContainerSandbox,
    Contents,
    ExecRequest,
    GvisorSandbox,
    IncompleteState,
    Launch,
    SandboxDied,
    SandboxError,
    StateRejected,
)
from quiesce.sandboxes.backends import engines, runtime
from quiesce.testing import SandboxConformance
from tests.fresh import REPOSITORY
from tests.sandboxes import NO_DOOR, as_tool, check_saves_of_many_files
from tests.terminal.containers import ENGINE, IMAGE, needs_podman, needs_tun

pytestmark = [pytest.mark.terminal, pytest.mark.sampled(10)]
on_both = pytest.mark.parametrize("kind", [ContainerSandbox, GvisorSandbox])

OUTSIDE = "192.0.2.1"  # This is a second address in the tests' network namespace.
BLOCKED = """mkfifo fifo; cat fifo > from-fifo &
perl -MIO::Socket -e '$s = IO::Socket::INET->new(Listen => 1, LocalAddr => "127.0.0.1:99");
    open F, ">listening"; print {$s->accept} "accepted"' &
tmux new -d bash; tmux send-keys 'sleep 9999 & kill -STOP $!; cat > typed; echo $? > code' Enter
until [ -e listening -a -e typed ]; do sleep 0.05; done"""
UNBLOCK = """echo opened > fifo; tmux send-keys line Enter C-d
until [ -s from-fifo -a -s code ]; do sleep 0.05; done
bash -c 'cat from-fifo typed code - < /dev/tcp/127.0.0.1/99'"""
CRASH = """
import asyncio, os, sys
from quiesce import sandbox

async def main(kind, image, scratch):
    box = getattr(sandbox, kind)(image, scratch=scratch)
    for name in ("kept", "wiped"):
        await box.start(sandbox.Launch(name=name, task={}), None, sandbox.Contents())
    os._exit(0)

asyncio.run(main(*sys.argv[1:]))
"""


class TestContainerSandbox(SandboxConformance):
    def make(self):
        return ContainerSandbox(IMAGE, scratch=self.folder.parent)


class TestGvisorSandbox(SandboxConformance):
    def make(self):
        return GvisorSandbox(IMAGE, scratch=self.folder.parent)


def output(*command):
    return subprocess.check_output(command, text=True, timeout=300)


def containers(scratch):
    rows = output(ENGINE, "ps", "--all", "--format={{.Names}} {{.Labels}}").splitlines()
    return [row.split()[0] for row in rows if f"{scratch}/" in row]


@pytest.fixture(scope="module")
def bare_image(tmp_path_factory):
    """Build an image with only a shell and `id` that sets a user, a workdir and a variable."""
    archive, programs = tmp_path_factory.mktemp("bare") / "image.tar", ["/bin/sh", "/bin/id"]
    with tarfile.open(archive, "w", dereference=True) as tar:
        for path in {*programs, *re.findall(r"(/\S+) \(", output("ldd", *programs))}:
            tar.add(path)
    changes = ("USER 1234:56", "WORKDIR /testbed", "ENV OF_IMAGE=yes", "ENTRYPOINT /missing")
    output(ENGINE, "import", *(f"--change={c}" for c in changes), archive, "localhost/bare")
    return "localhost/bare"


@on_both
async def test_a_state_fits_another_build_only_if_its_files_are_equal(kind, tmp_path):
    def build(year, text):
        (tmp_path / "Dockerfile").write_text(
            f"FROM {IMAGE}\nRUN echo {text} > /opt/built; touch /opt/source; "
            f"touch -d {year}-01-01 /opt/*; date +%N >> /var/log/dpkg.log"
        )
        return kind(output(ENGINE, "build", "-q", tmp_path).split()[-1], scratch=tmp_path)

    async with as_tool(build(2001, "same")) as box:
        await box.sh("touch -d 2002-01-01 /opt/source")
        saved = await box.save()
    for year in (2003, 2004):
        async with as_tool(build(year, "same"), saved) as box:
            assert await box.sh("date -r /opt/built +%Y; date -r /opt/source +%Y") == "2001\n2002\n"
            saved = await box.save()
    with pytest.raises(StateRejected, match="differs in '/opt'"):
        async with as_tool(build(2001, "else"), saved):
            pass


@on_both
async def test_each_task_can_have_its_own_image_without_python(kind, tmp_path, bare_image):
    sandbox = kind(lambda task: task["image"], scratch=tmp_path)
    async with as_tool(sandbox, task={"image": bare_image}) as box:
        assert await box.sh("echo $(id -u) $(id -g) $PWD $OF_IMAGE") == "1234 56 /testbed yes\n"
        assert await box.sh("id -u", user="root") == "0\n"
        await box.sh("echo echo saved > file")
        saved = await box.save()
    output(ENGINE, "tag", bare_image, "localhost/renamed")
    async with as_tool(sandbox, saved, task={"image": "localhost/renamed"}) as box:
        assert await box.sh(": >> file; . ./file") == "saved\n"
    with pytest.raises(SandboxError, match="another image"):
        async with as_tool(sandbox, saved, task={"image": IMAGE}):
            pass
    assert containers(tmp_path) == []


@on_both
async def test_the_entire_root_file_system_is_restored(kind, tmp_path):
    look = """cat /usr/share/dpkg/f /dev/shm/f; ls /usr/share/dpkg /opt/apt /etc /; hostname
        grep database /etc/hosts; stat -c '%U %a' /home/ada /usr/bin/jq; id"""
    async with as_tool(kind(IMAGE, scratch=tmp_path)) as box:
        await box.sh("""rm -r /usr/share/dpkg; mkdir /usr/share/dpkg; mv /etc/apt /opt; rmdir /app
            echo x | tee /usr/share/dpkg/f /dev/shm/f; echo 127.0.0.1 database >> /etc/hosts
            useradd -m -G mail ada; chmod 4711 /usr/bin/jq""")
        async with as_tool(box.sandbox, await box.save()) as again:
            first, second = [await each.sh(look, user="ada", cwd="/") for each in (box, again)]
    assert first == second
    assert "(mail)" in second


@contextlib.asynccontextmanager
async def ended_program(sandbox, contents, state=None):
    """Start a program that exits at once, and yield a function that runs a script as its check."""

    async def check(script):
        ended = await program.run(["sh", "-ec", script])
        assert ended.code == 0, ended.output
        return ended.output

    try:
        launch = Launch(name="program", task={}, command=["/bin/id"], door=NO_DOOR)
        program = await sandbox.start(launch, state, contents)
        assert (await program.wait()).code == 0
        yield check
    finally:
        await sandbox.stop("program")


@on_both
async def test_every_user_can_create_temporary_files(kind, tmp_path):
    async with ended_program(kind(IMAGE, scratch=tmp_path), Contents()) as check:
        await check("chmod 700 /root; setpriv --reuid=www-data mktemp")


@on_both
async def test_a_program_starts_without_a_writable_home_folder(kind, tmp_path, bare_image):
    container = output(ENGINE, "create", "--network=none", bare_image).strip()
    image = output(ENGINE, "commit", "--change=ENV HOME=/bin", container).strip()
    async with ended_program(kind(image, scratch=tmp_path), Contents()) as check:
        assert await check("test ! -w ~; : > ${TMPDIR-/tmp}/file; echo ~") == "/bin\n"


async def test_a_restored_program_keeps_its_new_temporary_files(tmp_path):
    sandbox, contents = ContainerSandbox(IMAGE, scratch=tmp_path), Contents()
    async with ended_program(sandbox, contents) as check:
        state = await sandbox.save("program", contents)
        await check("touch /tmp/new $TMPDIR/own")
        await sandbox.put("program", state, contents)
        await check("test ! -e /tmp/new; test -e $TMPDIR/own")


@on_both
async def test_an_older_state_keeps_its_tmpdir_in_the_home_folder(kind, tmp_path, monkeypatch):
    async def older(*arguments, prepare=engines.prepare, **options):
        return structs.replace(await prepare(*arguments, **options), tmpdir=None)

    sandbox, contents = kind(IMAGE, scratch=tmp_path), Contents()
    with monkeypatch.context() as patch:
        patch.setattr(engines, "prepare", older)
        async with ended_program(sandbox, contents) as check:
            await check("echo saved > $TMPDIR/file")
            state = await sandbox.save("program", contents)
    async with ended_program(sandbox, contents, state) as check:
        assert await check("echo $TMPDIR; cat $TMPDIR/file") == "/root/.tmp\nsaved\n"


async def test_a_timeout_kills_a_command_that_became_root(tmp_path):
    async with as_tool(sandbox := ContainerSandbox(IMAGE, scratch=tmp_path)) as box:
        await box.sh("install -m 4755 /usr/bin/setpriv /usr/bin/sudo")
        for script in ("exec sudo --reuid=0 sleep 9999", "sudo --reuid=0 sleep 9999; true"):
            request = ExecRequest(["sh", "-c", script], user="nobody", timeout_s=0.5)
            assert (await sandbox.exec(box.name, request)).timed_out
        await box.sh("while pgrep -f '^sleep 9999'; do sleep 0.05; done", timeout_s=60)


@on_both
async def test_another_users_command_has_no_privileges(kind, tmp_path):
    script = "import os; print(*os.getresuid(), flush=True); os.setuid(0)"
    async with as_tool(sandbox := kind(IMAGE, scratch=tmp_path)) as box:
        done = await sandbox.exec(box.name, ExecRequest(["python3", "-c", script], user="12"))
        assert (done.stdout, done.code) == (b"12 12 12\n", 1)
        request = ExecRequest(["sleep", "9999"], user="12", timeout_s=0.01)
        assert (await sandbox.exec(box.name, request)).timed_out


@pytest.mark.skipif(ENGINE != "docker", reason="needs Docker")
async def test_the_manuals_exec_sandbox_restores_its_files():
    page = (REPOSITORY / "docs/reference/write-a-sandbox.md").read_text()
    code = page.partition("This example is for Docker:\n\n```python")[2].partition("```")[0]
    exec(code.replace("/testbed", "/app"), example := {})
    task = {"image": IMAGE}
    async with as_tool(example["sandbox"], task=task) as box:
        await box.sh("echo saved > file")
        saved = await box.save()
    async with as_tool(box.sandbox, saved, task=task) as box:
        assert await box.sh("cat file") == "saved\n"


async def test_a_container_with_many_files_saves_every_change(tmp_path):
    sandbox = ContainerSandbox(IMAGE, scratch=tmp_path)
    await check_saves_of_many_files(sandbox, "python3", "/usr/lib/python3.11/json/tool.py")


@on_both
async def test_resource_limits_are_enforced_and_there_is_no_network(kind, tmp_path):
    sandbox = kind(IMAGE, scratch=tmp_path, cpus=1, memory_bytes=256 << 20, max_processes=24)
    async with as_tool(sandbox) as box:
        assert not await box.sh("tail -n +2 /proc/net/route | grep -v ^lo || true")
        many = ["sh", "-c", "trap 'kill 0' EXIT; for n in $(seq 40); do sleep 999 & done"]
        assert b"fork" in (await sandbox.exec(box.name, ExecRequest(many, user="nobody"))).stderr
        large = ExecRequest(["python3", "-c", "b'x' * (512 << 20)"])
        if kind is ContainerSandbox:
            assert (await sandbox.exec(box.name, large)).code == -9
        else:
            with pytest.raises(SandboxDied):
                await sandbox.exec(box.name, large)


@needs_podman
def test_checkpoints_under_a_memory_limit_are_not_written_to_memory(monkeypatch):
    with pytest.raises(SandboxError, match="memory_bytes"):
        GvisorSandbox(IMAGE, scratch="/dev/shm/new", memory_bytes=1 << 30)
    monkeypatch.setattr(tempfile, "tempdir", "/dev/shm")
    assert GvisorSandbox(IMAGE, memory_bytes=1 << 30)._scratch.path.parent == Path("/var/tmp")
    assert GvisorSandbox(IMAGE)._scratch.path.parent == Path("/dev/shm")


@on_both
async def test_calls_to_a_killed_sandbox_raise_sandbox_died(kind, tmp_path):
    async with as_tool(kind(IMAGE, scratch=tmp_path)) as box:
        running = asyncio.create_task(box.sh("touch started; sleep 9999"))
        await box.sh("until [ -e started ]; do sleep 0.05; done")
        if kind is ContainerSandbox:
            output(ENGINE, "kill", *containers(tmp_path))
        else:
            root = next(tmp_path.glob("*/*/state"))
            output("runsc", f"--root={root}", "kill", *containers(tmp_path), "KILL")
        errors = await asyncio.gather(running, return_exceptions=True)
        errors += await asyncio.gather(box.save(), box.sh("true"), return_exceptions=True)
        assert list(map(type, errors)) == [SandboxDied] * 3
    assert containers(tmp_path) == []


@on_both
async def test_only_the_containers_of_a_dead_job_are_removed(kind, tmp_path):
    async with as_tool(kind(IMAGE, scratch=tmp_path)) as living:
        own = containers(tmp_path)
        output(sys.executable, "-c", CRASH, kind.__name__, IMAGE, tmp_path)
        assert len(containers(tmp_path)) == 3
        shutil.rmtree(next(tmp_path.glob("*/wiped")), ignore_errors=True)
        async with as_tool(kind(IMAGE, scratch=tmp_path)):
            pass
        assert containers(tmp_path) == own
        await living.sh("true")


@needs_podman
async def test_a_failed_restore_rejects_only_a_checkpoint_of_another_cpu(tmp_path):
    runsc, failure = tmp_path / "runsc", tmp_path / "failure"
    runsc.write_text(f"""#!/bin/sh
        case " $* " in *" restore "*) cat {failure} >&2; exit 128;; esac; exec runsc "$@"
        """)
    runsc.chmod(0o755)
    async with as_tool(GvisorSandbox(IMAGE, runsc=runsc, scratch=tmp_path)) as box:
        saved = await box.save()
    for text, kind in [("no memory", SandboxError), ("incompatible FeatureSet", StateRejected)]:
        failure.write_text(text)
        with pytest.raises(SandboxError, match=text) as raised:
            async with as_tool(box.sandbox, saved):
                pass
        assert raised.type is kind


@needs_podman
async def test_tmux_and_a_server_are_restored_and_checkpoints_share_chunks(tmp_path):
    async with as_tool(GvisorSandbox(IMAGE, scratch=tmp_path)) as box:
        await box.sh("head -c 30M /dev/urandom > large")
        idle, contents = await box.save()
        assert (await box.save())[0] is idle
        await box.sh("""tmux new -d bash
            tmux send-keys 'cd /etc; V=remembered; redis-server --save "" > /dev/null &' Enter
            until redis-cli incr n; do sleep 0.05; done""")
        state, _ = await box.save()
    assert sum(len(contents.get(digest)) for digest in state.contents & idle.contents) > 20 << 20
    async with as_tool(box.sandbox, (state, contents)) as box:
        seen = await box.sh("""tmux send-keys 'echo $V $PWD > /tmp/seen' Enter
            until [ -s /tmp/seen ]; do sleep 0.05; done; cat /tmp/seen; redis-cli incr n""")
    assert seen.split() == ["remembered", "/etc", "2"]


@needs_podman
async def test_blocked_processes_do_not_notice_a_checkpoint(tmp_path):
    async with as_tool(GvisorSandbox(IMAGE, scratch=tmp_path)) as box:
        await box.sh(BLOCKED)
        await box.save()
        async with as_tool(box.sandbox, await box.save()) as again:
            for each in (box, again):
                seen = await each.sh(UNBLOCK, timeout_s=120)
                assert seen.split() == ["opened", "line", "0", "accepted"]


@needs_podman
async def test_a_wait_for_a_signal_does_not_notice_a_checkpoint(tmp_path):
    waiter = """import ctypes, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [10])
wait, signals = ctypes.CDLL(None).sigwaitinfo, (ctypes.c_long * 16)(1 << 9)
print(flush=True); print(wait(signals, None))"""
    async with as_tool(GvisorSandbox(IMAGE, scratch=tmp_path)) as box:
        await box.sh(f"""python3 -c '{waiter}' > out & echo $! > pid
            until [ -s out ] && grep -q '^State:.S' /proc/$!/status; do sleep 0.05; done""")
        await box.save()
        script = "kill -USR1 $(cat pid) || true; until grep . out; do sleep 0.05; done"
        assert await box.sh(script) == "10\n"


@needs_podman
async def test_an_open_connection_to_the_host_prevents_a_checkpoint(tmp_path):
    writers = asyncio.Queue()
    async with await asyncio.start_server(lambda _, w: writers.put(w), "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with as_tool(GvisorSandbox(IMAGE, scratch=tmp_path, ports=[port])) as box:
            reading = asyncio.create_task(box.sh(f"bash -c 'wc -c < /dev/tcp/127.0.0.1/{port}'"))
            writer = await writers.get()
            try:
                with pytest.raises(IncompleteState, match=str(port)):
                    await box.save()
                writer.write(bytes(5_000_000))
            finally:
                writer.close()
            assert await reading == "5000000\n"
            await box.save()


@pytest.fixture
async def outside_server():
    """Yield the port of a line echo server that listens on OUTSIDE and on the host's loopback."""

    async def echo(reader, writer):
        writer.write(await reader.readline())
        writer.close()

    output("ip", "address", "replace", OUTSIDE, "dev", "lo")
    async with await asyncio.start_server(echo, "0.0.0.0", 0) as server:
        yield server.sockets[0].getsockname()[1]


@needs_tun
@on_both
async def test_the_network_works_after_a_restore_and_hides_the_host(kind, tmp_path, outside_server):
    ask = f"bash -c 'exec 3<>/dev/tcp/$0/{outside_server}; echo hello >&3; cat <&3'"
    async with as_tool(kind(IMAGE, scratch=tmp_path, network=True)) as box:
        assert await box.sh(f"{ask} {OUTSIDE}") == "hello\n"
        async with as_tool(box.sandbox, await box.save()) as again:
            for each in (box, again):
                assert await each.sh(f"{ask} {OUTSIDE}") == "hello\n"
            # slirp4netns can map 10.0.2.2 to the host's loopback.
            assert not await again.sh(f"{ask} 127.0.0.1 || timeout 2 {ask} 10.0.2.2 || true")


@needs_tun
@on_both
async def test_a_proxy_gets_its_password_and_no_snapshot_does(kind, tmp_path, monkeypatch, caplog):
    login = base64.b64encode(b"ada:hunter/2")

    async def proxy(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if head.startswith(b"CONNECT"):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
        body = b"%s %d\n" % (head.split()[0], login in head)
        writer.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n" + body * 100_000)
        writer.close()

    download = """url=http://packages.invalid
        for flags in '' --proxytunnel "-x $ftp_proxy"; do curl -sS $flags $url | uniq -c; done"""
    expected = ["100000", "GET", "1", "100000", "CONNECT", "1", "100000", "GET", "0"]
    output("ip", "address", "replace", OUTSIDE, "dev", "lo")
    async with await asyncio.start_server(proxy, OUTSIDE, 0) as server:
        address = f"{OUTSIDE}:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("http_proxy", f"http://ada:hunter%2F2@{address}")
        monkeypatch.setenv("ftp_proxy", f"http://{address}")
        monkeypatch.setenv("HTTPS_PROXY", "http://ada:hunter%2F2@127.0.0.1:3128")
        async with as_tool(kind(IMAGE, scratch=tmp_path, network=True)) as box:
            assert (await box.sh(download)).split() == expected
            variables = await box.sh("env | tee file; cat /proc/1/environ")
            state, contents = saved = await box.save()
        async with as_tool(box.sandbox, saved) as box:
            assert (await box.sh(download)).split() == expected
    assert "no_proxy=localhost,127.0.0.1" in variables
    assert "HTTPS_PROXY" in caplog.text
    assert "HTTPS_PROXY" not in variables
    stored = b"".join(map(contents.get, state.contents)) + (variables + caplog.text).encode()
    assert b"hunter%2F" not in stored
    assert login not in stored
    async with as_tool(kind(IMAGE, scratch=tmp_path)) as box:
        assert "proxy" not in (await box.sh("env")).lower()


@needs_tun
async def test_only_a_connection_that_leaves_gvisor_prevents_a_checkpoint(tmp_path, outside_server):
    hold = """mkfifo {0}.in; bash -c 'exec 3<>/dev/tcp/{0}/{1}; touch {0}; cat {0}.in >&3
        head -1 <&3 > {0}.tmp; exec 3>&-; mv {0}.tmp {0}.out' &
        until [ -e {0} ]; do sleep 0.05; done"""
    use = "echo PING > {0}.in; until [ -e {0}.out ]; do sleep 0.05; done; cat {0}.out"
    async with as_tool(GvisorSandbox(IMAGE, scratch=tmp_path, network=True)) as box:
        await box.sh("redis-server > /dev/null & until redis-cli ping; do sleep 0.05; done")
        await box.sh(hold.format("localhost", 6379))
        await box.sh(hold.format(OUTSIDE, outside_server))
        with pytest.raises(IncompleteState, match=OUTSIDE):
            await box.save()
        assert await box.sh(use.format(OUTSIDE)) == "PING\n"
        async with as_tool(box.sandbox, await box.save()) as again:
            for each in (box, again):
                assert "PONG" in await each.sh(use.format("localhost"))


@needs_podman
async def test_a_checkpoint_restores_with_newer_scripts_but_not_with_a_newer_libc(
    tmp_path, monkeypatch
):
    def change(*suffixes):
        sources, digests = dict(runtime._sources()), dict(runtime._digests())
        for name in (name for name in sources if name.endswith(suffixes)):
            copy = tmp_path / Path(name).name
            copy.write_bytes(Path(sources[name]).read_bytes() + b"\nNEWER = True\n")
            sources[name], digests[name] = str(copy), "newer"
        monkeypatch.setattr(runtime, "_sources", lambda: sources)
        monkeypatch.setattr(runtime, "_digests", lambda: digests)

    async with as_tool(GvisorSandbox(IMAGE, scratch=tmp_path)) as box:
        await box.sh("redis-server > /dev/null & until redis-cli incr n; do sleep 0.05; done")
        saved = await box.save()
    change("tool.py", "/multiplexer.pyc", "/commands.pyc")
    async with as_tool(box.sandbox, saved) as box:
        assert await box.sh("redis-cli incr n; tail -1 /.quiesce/tool.py") == "2\nNEWER = True\n"
    change("libc.so.6")
    with pytest.raises(StateRejected, match="another build of lib/libc"):
        async with as_tool(box.sandbox, saved):
            pass
