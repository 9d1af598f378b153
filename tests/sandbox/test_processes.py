"""There is no save point while a restore would lose or reset a process."""

import shutil
import socket

import pytest

from quiesce.sandboxes.backends import processes
from quiesce.sandboxes.backends.inside.processes import _sockets
from tests.sandbox.rollouts import StartedOver, restored
from tests.sandboxes import Containers, needs_bubblewrap, needs_containers, on_both, opened

pytestmark = needs_bubblewrap

QUIET = ">/dev/null 2>&1"
SLEEPERS = "pgrep -fc '^sleep 654'"
LEFT_RUNNING = {
    "nohup": f"nohup sleep 654 {QUIET} &",
    "setsid": f"setsid -f sleep 654 {QUIET}",
    "double fork": f"( (sleep 654 {QUIET} &) & )",
    "no environment": f"env -i setsid -f sleep 654 {QUIET}",
    "no shell": "py:subprocess.Popen(['sleep', '654'])",
} | ({"tmux": "tmux new-session -d sleep 654"} if shutil.which("tmux") else {})
UNTIL_IT_SLEEPS = f"until {SLEEPERS} {QUIET}; do :; done"
SHELL = "py:shell = subprocess.Popen(['bash'], stdin=-1, stdout=-1, text=True, bufsize=1)"
ASK = "$PY counter.py ask {} > answer"


@pytest.fixture(autouse=True)
def no_grace(monkeypatch):
    monkeypatch.setattr(processes, "GRACE_S", 0.2)


def serve(kind):
    return f"($PY counter.py {kind} 2>/dev/null &) | head -1"


def typed(line):
    return f"py:shell.stdin.write('{line}; echo\\n'); shell.stdout.readline()"


@on_both
@pytest.mark.sampled(2)
@pytest.mark.parametrize("start", LEFT_RUNNING.values(), ids=LEFT_RUNNING)
async def test_a_restore_goes_back_to_before_a_process_was_left_running(lab, start, caplog):
    steps = ["echo 1 >> log", start, f"{UNTIL_IT_SLEEPS}; echo 2 >> log"]
    assert await restored(lab, steps, f"{SLEEPERS}; cat log") == (2, "1\n1\n2\n")
    assert "a restore would lose the running process" in caplog.text


async def test_save_points_resume_when_the_process_has_ended(lab):
    steps = [
        f"sleep 654 {QUIET} & echo $! > pid",
        "kill $(cat pid); tail -s.01 --pid $(cat pid) -f",
    ]
    assert await restored(lab, [*steps, "true"], SLEEPERS) == (3, "0\n")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("opened_first", [True, False])
async def test_a_shell_that_was_typed_into_is_not_lost(lab, opened_first):
    opening = f"{SHELL}; {typed(':').removeprefix('py:')}"
    first, then = (opening, "py:") if opened_first else ("py:", opening)
    steps = [then, typed("x=1; cd old"), typed("echo $x > seen")]
    assert await restored(lab, steps, "cat old/seen", first=first) == (1 + opened_first, "1\n")


async def test_a_setup_server_that_only_polls_is_restarted(lab):
    steps, check = ["sleep 0.1", "true"], "$PY counter.py ask tcp"
    assert await restored(lab, steps, check, entry=serve("tcp"), crashes=2) == (2, "1\n")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("kind", "address"),
    [
        ("overlay", "tcp"),
        pytest.param("exec", "unix", marks=needs_containers),
    ],
)
async def test_a_setup_server_that_was_used_is_not_reset(lab, address, caplog):
    steps = [ASK.format(address)] * 2
    check = f"$PY counter.py ask {address}"
    assert await restored(lab, steps, check, entry=serve(address)) == (1, "3\n")
    assert "which was used since the setup" in caplog.text


async def test_a_server_that_is_declared_stateless_may_be_used(tmp_path):
    async with opened("overlay", tmp_path, stateless_processes="*counter.py*") as lab:
        steps = [ASK.format("tcp")] * 2
        assert (await restored(lab, steps, entry=serve("tcp"))).kept == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["true", serve("tcp")], ids=["killed", "restarted"])
async def test_a_setup_server_that_was_killed_is_not_revived(lab, then):
    kill = "pkill -f 'counter.p[y] tcp$'; while pgrep -f 'counter.p[y] tcp$'; do :; done"
    steps, check = [kill, then, "true"], "pgrep -fc 'counter.p[y] tcp$'"
    expected = "0\n" if then == "true" else "1\n"
    assert await restored(lab, steps, check, entry=serve("tcp")) == (1, expected)


async def test_a_restore_with_an_extra_process_starts_over(lab, monkeypatch):
    monkeypatch.setattr(processes, "RESTORE_S", 0.0)
    first = "py:helper = subprocess.Popen(['sleep', '654'])"
    steps = ["pkill -x sleep; while pgrep -r RSD -x sleep; do :; done"]
    with pytest.raises(StartedOver, match="'sleep 654' is running"):
        await restored(lab, steps, first=first, resume="replay")


async def test_wrappers_readers_and_language_servers_belong_to_the_program(lab):
    steps = [
        "py:subprocess.Popen(['a-language-server', '654'], executable='sleep', stdout=-3)",
        "true",
    ]
    entry = 'timeout 654 "$@" | tee /tmp/log; exit'
    assert (await restored(lab, ["py:print(flush=True)", *steps], entry=entry)).kept == 3


async def test_a_stateless_pattern_does_not_exempt_a_process_left_by_a_command(tmp_path):
    async with opened("overlay", tmp_path, stateless_processes=["sleep", "*agent.py*"]) as lab:
        steps = ["py:subprocess.Popen(['sleep', '601'])", LEFT_RUNNING["nohup"], UNTIL_IT_SLEEPS]
        assert await restored(lab, steps, SLEEPERS) == (2, "1\n")


async def test_a_helper_that_answers_on_a_pipe_is_reset_only_if_it_was_never_used(lab):
    """An MCP server is such a helper."""
    first = "py:cat = subprocess.Popen(['cat'], stdin=-1, stdout=-1, bufsize=0)"
    steps = ["true", "py:cat.stdin.write(b'x'); cat.stdout.read(1)", "true"]
    assert (await restored(lab, steps, first=first, resume="handoff")).kept == 2


@needs_containers
async def test_a_process_that_came_with_the_container_is_watched_too(tmp_path):
    class WithDaemon(Containers):
        async def create(self, name, task):
            await super().create(name, task)
            await self.exec(name, ["sh", "-c", f"cd /; setsid -f tail -f /dev/null {QUIET}"], b"")
            return name

    provider = WithDaemon(tmp_path / "containers", tmp_path / "image")
    async with opened("exec", tmp_path, provider=provider) as lab:
        steps = ["true", "pkill -x tail; while pgrep -r RSD -x tail; do :; done", "true"]
        assert await restored(lab, steps, "pgrep -c -r RSD -x tail") == (2, "0\n")


async def test_shared_memory_outside_the_file_system_is_not_lost(lab):
    assert await restored(lab, ["ipcmk -M 1", "true"], "ipcs -m | grep -c ^0x") == (1, "1\n")


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
def test_a_listener_on_ipv6_is_seen():
    with socket.create_server(("::", 0), family=socket.AF_INET6) as listener:
        assert f"tcp {listener.getsockname()[1]}" in _sockets(0).values()
