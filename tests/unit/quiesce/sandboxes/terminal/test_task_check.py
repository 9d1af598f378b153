"""Which output suggests a failed download, and which files suggest a gap of gVisor."""

from unittest import mock

import pytest

from quiesce import harbor
from quiesce.sandboxes.backends.port import SandboxDied, sandbox_of
from quiesce.sandboxes.terminal import fallback
from quiesce.sandboxes.terminal.downloads import (
    DownloadFailed,
    VerifierRun,
    check_downloads,
    failed_download,
)
from quiesce.sandboxes.terminal.images import SANDBOXES
from tests.terminal.tasks import write_task

APT = "W: Failed to fetch http://mirror.invalid/InRelease  Temporary failure resolving 'mirror'\n"
CURL = "curl: (6) Could not resolve host: tools.invalid\n"
PIP = "WARNING: Retrying after connection broken by 'NewConnectionError()': /simple/pytest/\n"
REQUESTS = "E   ConnectionError: HTTPConnectionPool(host='{}'): Max retries exceeded with url: /\n"
FAILED = "=== 1 failed, 2 passed in 0.31s ===\n"


def task_with(folder, files):
    write_task(folder, {"instruction.md": "Write mytool and helper.py.", **files})
    return harbor.tasks(folder)[0]


@pytest.mark.parametrize(
    ("output", "has_reward", "with_solution", "without"),
    [
        (f"{APT}{CURL}/tests/test.sh: line 9: uv: command not found", True, True, True),
        (f"{PIP}/usr/bin/python3: No module named pytest", True, True, True),
        (f"{PIP}E   No module named 'yaml'\n1 error in 0.1s", True, True, True),
        (REQUESTS.format("data.invalid") + FAILED, True, True, False),
        (CURL, False, True, False),
        (REQUESTS.format("localhost") + FAILED, True, False, False),
        (APT + FAILED, True, False, False),
        (APT, False, False, False),
        (f"{APT}/tests/test.sh: line 3: mytool: command not found", True, False, False),
        (f"{APT}E   ModuleNotFoundError: No module named 'helper'", True, False, False),
        (f"{APT}/tests/test.sh: line 3: uv: command not found\n{FAILED}", True, False, False),
        ("/tests/test.sh: line 9: uv: command not found", True, False, False),
    ],
)
def test_a_download_is_suspected_only_if_it_seems_to_have_cost_the_reward(
    tmp_path, output, has_reward, with_solution, without
):
    tests = VerifierRun({"reward": 0.0}, output, None if has_reward else "No file.")
    assert bool(failed_download(tests, task_with(tmp_path, {}))) == without
    solved = task_with(tmp_path, {"solution/solve.sh": "true"})
    assert bool(failed_download(tests, solved)) == with_solution
    assert not failed_download(VerifierRun({"rewards": {"a": 0, "b": 1}}, output), solved)


@pytest.mark.parametrize(
    ("path", "text", "gap"),
    [
        ("tests/push.exp", "spawn git push\nexpect password", "/dev/tty"),
        ("solution/solve.sh", "sshpass -p x ssh localhost", "/dev/tty"),
        ("tests/test_vm.py", "open('/dev/ttyS0'); spawn('telnet')", None),
        ("tests/program", "\0/dev/tty", None),
        ("environment/Dockerfile", "FROM a\nRUN apt-get install sudo\nUSER dev", "sudo"),
        ("environment/Dockerfile", "FROM a\nUSER dev\nRUN sudo true\nUSER 0:0", None),
        ("environment/Dockerfile", "FROM a\nUSER dev", None),
        ("environment/docker-compose.yaml", "services: {main: {}, db: {image: a}}", "services"),
    ],
)
def test_known_gaps_of_gvisor_are_found_in_the_files_of_a_task(tmp_path, path, text, gap):
    found = fallback.known_gap(task_with(tmp_path, {path: text}))
    assert gap in found if gap else found is None


def test_a_gap_of_a_separate_verifier_counts_for_its_task(tmp_path):
    files = {"tests/docker-compose.yaml": "services: {main: {image: a}, db: {image: a}}"}
    write_task(tmp_path, files, '[verifier]\nenvironment_mode = "separate"')
    assert "services" in fallback.known_gap(harbor.tasks(tmp_path)[0])


async def test_only_a_control_that_fails_alike_removes_the_reward(tmp_path):
    task = task_with(tmp_path, {})
    sandbox = mock.AsyncMock()
    offline = VerifierRun({"reward": 0.0}, f"{CURL}/tests/test.sh: line 9: uv: command not found")
    controls = [VerifierRun({"reward": 0.0}, FAILED), SandboxDied("killed"), offline]
    run_tests = mock.AsyncMock(side_effect=controls)
    await check_downloads(offline, sandbox, task, {}, run_tests)
    await check_downloads(offline, sandbox, task, {}, run_tests)
    with pytest.raises(DownloadFailed, match=r"tools\.invalid"):
        await check_downloads(offline, sandbox, task, {}, run_tests)
    assert sandbox.stop.await_args_list == run_tests.await_args_list


def test_a_finding_goes_before_a_known_gap(tmp_path, monkeypatch):
    for name in SANDBOXES:
        stub = type("Stub", (), {"kind": name, "__init__": lambda *_, **__: None})
        monkeypatch.setitem(SANDBOXES, name, stub)
    sandbox = fallback.gvisor_or_container()
    plain = task_with(tmp_path / "plain", {})
    prompt = task_with(tmp_path / "prompt", {"tests/test.sh": "read word < /dev/tty"})
    tasks = [plain, prompt, {**plain, "sandbox": "container"}, {**prompt, "sandbox": "gvisor"}]
    kinds = [sandbox_of(sandbox, task).kind for task in tasks]
    assert kinds == ["gvisor", "container", "container", "gvisor"]
