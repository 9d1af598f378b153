"""How the images of Harbor tasks are built, and which commands Docker would get."""

import os
import shutil

import pytest

from quiesce import harbor
from quiesce.participants.terminal.images import task_sandbox
from tests.sandboxes import as_tool
from tests.terminal.containers import IMAGE
from tests.terminal.tasks import write_task

pytestmark = pytest.mark.terminal

# This stands in for Docker, and prints the warning that Docker has for a limit that it ignores.
DOCKER = """#!/bin/sh
echo "$*" >> {log}
case "$*" in run*--memory=*) echo 'WARNING: No memory limit support' >&2; esac
exec {podman} "$@"
"""


async def test_a_build_follows_the_shell_instruction_and_shows_warnings(tmp_path, caplog):
    dockerfile = f'FROM {IMAGE}\nSHELL ["/bin/bash", "-c"]\nRUN touch {{a,b}}$UNSET\nARG UNSET\n'
    write_task(tmp_path, {"environment/Dockerfile": dockerfile})
    async with as_tool(task_sandbox("container"), task=harbor.tasks(tmp_path)[0]) as box:
        assert await box.sh("ls") == "a\nb\n"
    assert "UNSET" in caplog.text


async def test_docker_can_be_chosen_and_gets_flags_that_it_accepts(tmp_path, monkeypatch, caplog):
    log = tmp_path / "log"
    (tmp_path / "docker").write_text(DOCKER.format(log=log, podman=shutil.which("podman")))
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("http_proxy", "http://ada:hunter2@proxy.invalid")
    files = {"environment/Dockerfile": f"FROM {IMAGE}\nENV ftp_proxy=own OF={tmp_path}"}
    write_task(tmp_path / "task", files, "cpus = 4096\nmemory_mb = 512")
    async with as_tool(task_sandbox("docker"), task=harbor.tasks(tmp_path)[0]) as box:
        assert await box.sh("env | grep -i proxy") == "ftp_proxy=own\n"
    commands = {line.split()[0]: line.split() for line in log.read_text().splitlines()}
    assert {"--load", "--build-arg=http_proxy"} <= set(commands["build"])
    assert {f"--cpus={os.cpu_count()}", "--env=ALL_PROXY"} <= set(commands["run"])
    assert "hunter2" not in log.read_text()
    assert "memory limit" in caplog.text
