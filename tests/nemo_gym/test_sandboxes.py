"""NeMo Gym's own Docker and Apptainer providers, with container.sh in place of those programs."""

from __future__ import annotations

import asyncio
import os

import pytest

pytest.importorskip("nemo_gym")

from nemo_gym.sandbox import SandboxSpec, create_provider
from nemo_gym.sandbox.providers.registry import list_providers

from quiesce.sandbox import NemoGymProvider, SandboxError
from quiesce.sandboxes.backends import nemo_gym
from quiesce.testing import check_program
from tests.sandbox.rollouts import restored
from tests.sandboxes import HELPERS, Containers, Lab, needs_containers

pytestmark = needs_containers
UNTIL_THE_END = "until test -e /tmp/end; do sleep .02; done"
OFFERED = [name for name in ("apptainer", "docker") if name in list_providers()]


@pytest.fixture(params=OFFERED)
def new_lab(request, tmp_path, monkeypatch):
    """Yield a factory of independent labs, which stand for separate servers.

    Each provider allows one exec at a time, so a program that occupied it would block every save.
    """
    containers = Containers(tmp_path / "containers", tmp_path / "image")
    (tmp_path / "bin").mkdir()
    containers.install_as(tmp_path / "bin" / request.param)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # Providers stage files here.
    monkeypatch.setattr(nemo_gym, "POLL_S", 0.05)

    def spec(task):
        return SandboxSpec(image=str(containers.image), files={"/workspace/given": "by the spec"})

    def new():
        theirs = create_provider({request.param: {"exec": {"concurrency": 1}}})
        return Lab("exec", tmp_path, provider=NemoGymProvider(theirs, spec)), theirs

    yield new
    containers.remove_all()


async def test_files_are_saved_and_restored_while_the_program_runs(new_lab):
    lab, _ = new_lab()
    waits = "import os, time\nwhile not os.path.exists('/tmp/end'): time.sleep(.02)\nexit(3)"
    box = await lab.start(command=[lab.python, "-c", waits])
    await box.sh("head -c 2000000 /dev/urandom > $'\\xff'; rm -r old; echo x >> given")
    again = await lab.start(state := await box.save())
    await again.sh("echo y >> given")
    await again.put(state)
    assert await again.tree() == await box.tree()
    assert await again.sh("cat given") == "by the specx\n"
    assert not [one for one in state.contents if b".quiesce" in lab.contents.get(one)]
    await box.sh("touch /tmp/end")
    assert (await box.program.wait()).code == 3
    await lab.stop()
    assert lab.folders() == []


def test_a_program_is_replayed(new_lab):
    lab, _ = new_lab()
    (lab.image / "cases.py").write_text((HELPERS / "shell_cases.py").read_text())
    report = check_program(
        [lab.python, "cases.py", "{url}"], sandbox=lab.sandbox, model=["one", "two"]
    )
    assert "2 cuts, 2 replayed" in str(report)
    assert lab.folders() == []


async def test_a_background_process_is_distinguished_from_the_providers_processes(new_lab):
    lab, _ = new_lab()
    steps = ["mkdir /var; echo 1 > /var/f", "env -i setsid -f sleep 654 >/dev/null 2>&1", "true"]
    assert await restored(lab, steps, "pgrep -fc '^sleep 654'; cat /var/f") == (2, "1\n1\n")


async def test_a_lost_poll_is_repeated_and_a_killed_command_is_an_error(new_lab, monkeypatch):
    lab, theirs = new_lab()
    box, real, lost = await lab.start(), theirs.exec, []
    await box.program.wait()

    async def lossy(handle, command, **options):
        if command.startswith("if [ -e") and not lost:
            lost.append(await real(handle, "touch /tmp/end"))
            raise ConnectionError
        return await real(handle, command, **options)

    monkeypatch.setattr(theirs, "exec", lossy)
    assert await box.sh(f"{UNTIL_THE_END}; echo ended") == "ended\n"
    with pytest.raises(SandboxError, match="exit status killed"):
        await box.sh("kill -9 $(cut -d' ' -f4 /proc/$PPID/stat)")
    await lab.stop()


async def test_a_dead_servers_sandbox_is_removed_or_logged(new_lab, caplog):
    (dead, theirs), (lab, _) = new_lab(), new_lab()
    box = await dead.start()
    await box.program.wait()
    (container,) = dead.containers.folder.iterdir()
    dead.sandbox._started.pop(box.name).claim.release()  # The server's death would release it.
    await lab.start()
    await lab.stop()
    if hasattr(theirs, "connect"):
        assert lab.folders() == []
    else:
        assert f"sandbox {container.name}" in caplog.text


async def test_an_output_that_arrives_as_a_link_is_not_followed(new_lab, monkeypatch, tmp_path):
    lab, theirs = new_lab()
    box = await lab.start()
    await box.program.wait()
    (tmp_path / "of the host").write_text('{"code": 0}\nof the host')

    async def download_file(handle, source, target):
        await asyncio.to_thread(target.symlink_to, tmp_path / "of the host")

    monkeypatch.setattr(theirs, "download_file", download_file)
    with pytest.raises(SandboxError, match="regular file"):
        await box.sh("true")
    await lab.stop()
