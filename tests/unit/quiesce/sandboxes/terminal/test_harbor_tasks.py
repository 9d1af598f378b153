"""Reading Harbor's task folders and reward files."""

import asyncio
import contextlib
import math
import re
from unittest import mock

import pytest

from quiesce import CommandAgent, TerminalAgent, harbor
from quiesce.jobs.agents import is_folder
from quiesce.run.summary import BatchSummary
from quiesce.run.task_files import TaskFile, TaskFileError
from quiesce.sandbox import ExecResult, SandboxError
from quiesce.sandboxes.backends import engines
from quiesce.sandboxes.backends.failures import UnusableImage
from quiesce.sandboxes.terminal import images
from quiesce.sandboxes.terminal.harbor_tasks import config_of, read_tasks
from quiesce.sandboxes.terminal.harbor_verifier import verify
from tests.unit.quiesce.sandboxes.terminal.support import FILES, write


def test_nested_tasks_are_read_in_order_even_if_saved_on_windows(tmp_path):
    texts = ("task.toml", "instruction.md")
    write(tmp_path / "b", {n: b"\xef\xbb\xbf" + FILES[n].replace(b"\n", b"\r\n") for n in texts})
    write(tmp_path / "a/1")
    write(tmp_path / ".git")
    (tmp_path / "a/up").symlink_to(tmp_path)
    tasks = harbor.tasks(tmp_path)
    assert [task["name"] for task in tasks] == ["a/1", "b"]
    assert {(task["instruction"], task["timeout_s"]) for task in tasks} == {("Do it.\n", 9)}
    environment = config_of(tasks[1]).environment
    assert (environment.memory_bytes, environment.network) == (2 << 30, "no-network")


def test_changing_the_tests_changes_the_task(tmp_path):
    write(tmp_path)
    before = harbor.tasks(tmp_path)
    write(tmp_path, {"tests/test.sh": b"true"})
    assert harbor.tasks(tmp_path) != before


@pytest.mark.parametrize(
    ("name", "data", "problem"),
    [
        *[(name, None, name) for name in FILES],
        ("task.toml", b"[agent", "invalid"),
        ("task.toml", b"agent.timeout_sec = -1", "timeout_sec"),
        ("task.toml", b"environment.gpus = 1", "GPU"),
        ("task.toml", b"agent.network_mode = 'no-network'", "network mode"),
        ("task.toml", b"verifier.env.A = '${QUIESCE_UNSET}'", "QUIESCE_UNSET"),
        ("task.toml", b"verifier.environment.gpus = 1", "GPU"),
        ("task.toml", b"verifier.environment.os = 'windows'", "Windows"),
        ("task.toml", b"verifier.environment.network_mode = 'allowlist'", "allowlist"),
        ("task.toml", b"verifier = {environment = {}, environment_mode = 'shared'}", "separate"),
        ("task.toml", b"artifacts = ['/a/../b']\nverifier.environment = {}", "artifact"),
        ("task.toml", b"artifacts = [{}]\nverifier.environment = {}", "artifacts"),
        ("instruction.md", "é".encode("utf-16"), "UTF-8"),
        ("instruction.md", b"\n", "empty"),
        ("tests/test.sh", b"#!/bin/sh\r\n", "line endings"),
    ],
)
def test_a_task_that_would_get_a_wrong_reward_is_refused(tmp_path, name, data, problem):
    write(tmp_path, {name: data})
    with pytest.raises(ValueError, match=problem):
        harbor.tasks(tmp_path)


@pytest.fixture
def mixed(tmp_path):
    write(tmp_path / "good")
    write(tmp_path / "gpu1", {"task.toml": b"environment.gpus = 1"})
    write(tmp_path / "gpu2", {"task.toml": b"environment.gpus = 2"})
    write(tmp_path / "mute", {"instruction.md": b""})
    return tmp_path


def test_all_refused_tasks_are_named_at_once_with_their_reasons(mixed):
    good, *refused = read_tasks(mixed)
    assert good["name"] == "good"
    assert [task.folder for task in refused] == [mixed / "gpu1", mixed / "gpu2", mixed / "mute"]
    listing = r"(?s)3 of 4.*gpu1, gpu2\n.*GPU.*mute\n +instruction.md is empty.*"
    with pytest.raises(ValueError, match=f"{listing}skip_unsupported=True"):
        harbor.tasks(mixed)
    with pytest.raises(TaskFileError, match=f"{listing}--skip-unsupported"):
        list(TaskFile(mixed))


def test_refused_tasks_can_be_skipped_unless_none_would_be_left(mixed, caplog):
    assert [task["name"] for task in harbor.tasks(mixed, skip_unsupported=True)] == ["good"]
    assert "3 of 4" in caplog.text
    with pytest.raises(ValueError, match="GPU"):
        harbor.tasks(mixed / "gpu1", skip_unsupported=True)


def test_a_run_names_its_skipped_tasks_once_and_counts_them(mixed, caplog):
    file = TaskFile(mixed, skip_unsupported=True)
    assert [task.fields["name"] for task in (*file, *file)] == ["good", "good"]
    assert caplog.text.count("gpu1") == 1
    summary = BatchSummary(1)
    summary.skipped = file.skipped
    costs = {"turns_redone": 0, "start_overs": 0}
    assert summary.facts(costs)["skipped"] == 3
    assert list(summary.facts(costs)["skipped_tasks"]) == ["gpu1", "gpu2", "mute"]
    assert any(line.split()[:2] == ["skipped", "3"] for line in summary.lines(costs))


@pytest.mark.parametrize(
    ("name", "target", "is_refused"),
    [
        ("tests/link", "../instruction.md", True),
        ("tests/link", "../environment", True),
        ("tests/link", "{task}/tests/test.sh", True),
        ("environment/link", "../instruction.md", True),
        ("environment/Dockerfile", "../instruction.md", False),
        ("tests/link", "test.sh", False),
        ("tests/link", "/only/in/the/sandbox", False),
        ("environment/link", "/bin/sh", False),
    ],
)
def test_a_link_that_works_only_on_the_host_is_refused(tmp_path, name, target, is_refused):
    write(tmp_path, {name: None})
    (tmp_path / name).symlink_to(target.format(task=tmp_path))
    with pytest.raises(ValueError, match="link to") if is_refused else contextlib.nullcontext():
        harbor.tasks(tmp_path)


@pytest.mark.parametrize(
    ("text", "ignored"),
    [
        ("environment.storage_mb = 1", "environment.storage_mb"),
        ("environment.skills_dir = '/skills'", "environment.skills_dir"),
        ("environment.tpu = {type = 'v4', topology = '2x2'}", "environment.tpu"),
        ("agent.timeout = 5", "agent.timeout"),
        ("agent.env.A = 'b'", "agent.env"),
        ("'agent.user' = 'me'", '"agent.user"'),
        ("verifier.artifacts = ['/app']", "verifier.artifacts"),
        ("verifier.collect = [{command = 'a', shell = 'b'}]", "verifier.collect.shell"),
        ("verifier.collect = [{command = 'a', service = 'db'}]", "db"),
        ("verifier.collect = 'true'", "verifier.collect"),
        ("verifier.environment_mode = 'seperate'", "verifier.environment_mode"),
        ("version = '1'\nmetadata.any.thing = 1\nenvironment.gpus = 0\nartifacts = ['/a']", None),
    ],
)
def test_a_task_with_an_ignored_key_is_played_with_a_warning(tmp_path, caplog, text, ignored):
    write(tmp_path, {"task.toml": text.encode()})
    assert len(harbor.tasks(tmp_path)) == 1
    assert re.findall(r"(\S+) is ignored", caplog.text) == ([ignored] if ignored else [])


def test_an_image_is_a_folder_unless_it_has_a_tag(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "repo:1").mkdir()
    assert all(is_folder(name, None) for name in ("typo", "{a}", "repo:1", "repo:{a}", "./a:1"))
    assert not any(is_folder(name, None) for name in ("python:3", "a/{b}:1", "a@sha256:0"))
    assert not is_folder("{a}", "container")


@pytest.mark.parametrize(
    ("make", "problem"),
    [
        (lambda: TerminalAgent(lambda task: 0), "task, terminal"),
        (lambda: TerminalAgent("a:b", sandbox="vm"), "gvisor"),
        (lambda: TerminalAgent("a:b", clean_copy=True), "list of folders"),
        (lambda: TerminalAgent("a:b", clean_copy="app"), "absolute"),
        (lambda: TerminalAgent("a:b", reward_key=1), "reward_key"),
        (lambda: TerminalAgent("a:b", verifier_error_reward=math.nan), "finite"),
        (lambda: CommandAgent("a", image="b", reward_key="c"), "Harbor"),
        (lambda: CommandAgent("a", image="b", clean_copy="/app"), "needs a `check`"),
    ],
)
def test_bad_arguments_of_an_agent_are_refused_at_once(make, problem):
    with pytest.raises(ValueError, match=problem):
        make()


@pytest.mark.parametrize(
    ("clean_copy", "step", "stderr", "missing", "is_outage"),
    [
        (["/app"], "cat >>", b"Read-only file system", b"", True),
        (["/app"], "tar -x", b"No space left on device", b"", True),
        (["/app"], "tar -x", b"This does not look like a tar archive", b"", False),
        ([], "tar -x", b"tar: not found", b"tar", True),
        ([], "tar -x", b"tar: not found", b"", False),
    ],
)
async def test_a_failed_copy_scores_0_only_if_the_agent_may_have_caused_it(
    tmp_path, *, clean_copy, step, stderr, missing, is_outage
):
    async def run(name, request):
        if step in (text := request.command[2]):
            return ExecResult(1, stderr=stderr)
        return ExecResult(0, b"piece" if "skip=0" in text else missing)

    write(tmp_path)
    sandbox, [task] = mock.AsyncMock(exec=run), harbor.tasks(tmp_path)
    with pytest.raises(SandboxError) if is_outage else contextlib.nullcontext():
        assert (await verify(sandbox, "agent", task, clean_copy))["reward"] == 0
    assert sandbox.start.call_count == sandbox.stop.call_count == 1


async def test_a_failed_build_is_retried_once_for_all_rollouts(
    tmp_path, tmp_path_factory, monkeypatch
):
    failure, config = SandboxError("unpacking failed"), images.EnvironmentConfig()
    (tmp_path / "Dockerfile").write_text("FROM debian")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path_factory.mktemp("scratch")))
    monkeypatch.setattr(images, "ContainerEngine", lambda _: engines.ContainerEngine("true"))
    builds = mock.AsyncMock(side_effect=[failure, "", failure, failure, ""])
    monkeypatch.setattr(images, "run_program", builds)
    assert (await images._image(tmp_path, config)).startswith("localhost/quiesce-task:")
    for _ in range(3):
        with pytest.raises(UnusableImage, match="unpacking failed"):
            await images._image(tmp_path, config)
    assert builds.call_count == 4
    assert await images._image(tmp_path, config, since_s=math.inf)


async def test_tasks_with_equal_environments_share_one_build(tmp_path, monkeypatch):
    builds, tagged, is_contended = [], [], asyncio.Event()

    async def run_program(_, action, *arguments, **options):
        if action == "build":
            builds.append(arguments)
            if len(builds) > 1:
                is_contended.set()
            await is_contended.wait()
            return "a warning\nid"
        if action == "tag":
            tagged.append(arguments)
        return "id" if tagged else ""

    async def wait_for_lock(_):
        is_contended.set()
        await asyncio.sleep(0)

    monkeypatch.setattr(images, "ContainerEngine", lambda _: engines.ContainerEngine("true"))
    monkeypatch.setattr(images, "asyncio", mock.Mock(sleep=wait_for_lock))
    for module in (images, engines):
        monkeypatch.setattr(module, "run_program", run_program)
    for name in "ab":
        write(tmp_path / name, {"environment/unique": bytes(tmp_path)})
    folders, config = tmp_path.glob("*/environment"), images.EnvironmentConfig()
    [tag] = set(await asyncio.gather(*(images._image(folder, config) for folder in folders)))
    assert (len(builds), tagged) == (1, [("id", tag)])
    assert tag not in builds[0]
