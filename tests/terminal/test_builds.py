"""How the images of Harbor tasks are built, and which commands Docker gets."""

import os
import shutil
import subprocess

import pytest

from quiesce import harbor
from quiesce.sandbox import ContainerSandbox, Contents, Launch, StateRejected
from quiesce.sandboxes.backends.failures import UnusableImage, start_sandbox
from quiesce.sandboxes.terminal.images import task_sandbox
from tests.sandboxes import as_tool
from tests.terminal.containers import ENGINE, IMAGE, containers
from tests.terminal.tasks import write_task

pytestmark = pytest.mark.terminal

# This passes commands on to the engine, and prints Docker's warning for a limit that it ignores.
DOCKER = """#!/bin/sh
echo "$*" >> {log}
case "$*" in run*--memory=*) echo 'WARNING: No memory limit support' >&2; esac
exec {engine} "$@"
"""
# With this one, every image seems to be from a registry.
PULLING_DOCKER = """#!/bin/bash
set -o pipefail
{engine} "$@" | sed 's|"localhost/|"registry.invalid/|; s|Digests": \\[]|Digests": ["a@b"]|'
"""


def build(name, folder, line):
    (folder / "Dockerfile").write_text(f"FROM {IMAGE}\n{line}")
    subprocess.run([ENGINE, "build", "-qt", name, folder], check=True, timeout=300)
    return name


async def test_a_build_follows_the_shell_instruction_and_shows_warnings(tmp_path, caplog):
    dockerfile = f'FROM {IMAGE}\nSHELL ["/bin/bash", "-c"]\nRUN touch {{a,b}}$UNSET\nARG UNSET\n'
    write_task(tmp_path, {"environment/Dockerfile": dockerfile})
    async with as_tool(task_sandbox("container"), task=harbor.tasks(tmp_path)[0]) as box:
        assert await box.sh("ls") == "a\nb\n"
    assert "UNSET" in caplog.text or ENGINE == "docker"


async def test_a_failed_build_is_logged_at_once_and_leaves_no_container(tmp_path, caplog):
    write_task(tmp_path, {"environment/Dockerfile": f"FROM {IMAGE}\nRUN ls /missing"})
    before = containers()
    launch = Launch(name="box", task=harbor.tasks(tmp_path)[0])
    with pytest.raises(UnusableImage) as raised:
        await start_sandbox(task_sandbox("container"), launch, None, Contents())
    assert "\x1b" not in str(raised.value)
    assert str(tmp_path) in caplog.text
    assert "ls /missing" in caplog.text
    assert containers() <= before


async def test_docker_can_be_chosen_and_gets_flags_that_it_accepts(tmp_path, monkeypatch, caplog):
    log = tmp_path / "log"
    (tmp_path / "docker").write_text(DOCKER.format(log=log, engine=shutil.which(ENGINE)))
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("http_proxy", "http://ada:hunter2@proxy.invalid")
    files = {"environment/Dockerfile": f"FROM {IMAGE}\nENV ftp_proxy=own OF={tmp_path}"}
    write_task(tmp_path / "task", files, "cpus = 4096\nmemory_mb = 512")
    async with as_tool(task_sandbox("docker"), task=harbor.tasks(tmp_path)[0]) as box:
        assert await box.sh("env | grep -i proxy") == "ftp_proxy=own\n"
    commands = [set(line.split()) for line in log.read_text().splitlines()]
    assert any({"build", "--build-arg=http_proxy"} <= words for words in commands)
    assert any({f"--cpus={os.cpu_count()}", "--env=ALL_PROXY"} <= words for words in commands)
    assert "hunter2" not in log.read_text()
    assert "memory limit" in caplog.text


async def test_on_docker_a_pulled_image_may_have_another_id_but_no_other_layers(tmp_path):
    (docker := tmp_path / "docker").write_text(PULLING_DOCKER.format(engine=shutil.which(ENGINE)))
    docker.chmod(0o755)
    other_id = build("localhost/other-id", tmp_path, "LABEL store=containerd")
    other_layers = build("localhost/other-layers", tmp_path, "COPY docker /")
    async with as_tool(ContainerSandbox(IMAGE, engine=docker)) as box:
        await box.sh("echo saved > file")
        saved = await box.save()
    async with as_tool(ContainerSandbox(other_id, engine=docker), saved) as box:
        assert await box.sh("cat file") == "saved\n"
    with pytest.raises(StateRejected, match="Layers"):
        async with as_tool(ContainerSandbox(other_layers, engine=docker), saved):
            pass
