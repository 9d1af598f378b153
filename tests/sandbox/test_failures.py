"""Whose fault it is that a sandbox does not start."""

import shlex

import pytest

from quiesce.sandbox import ContainerSandbox, Contents, Launch, SandboxError
from quiesce.sandboxes.backends import failures
from quiesce.sandboxes.backends.engines import ContainerEngine
from quiesce.sandboxes.backends.failures import HostUnusable, RegistryUnavailable, UnusableImage


def sandbox_with_engine(folder, error, working="version|rm|ps"):
    """Return a sandbox whose engine logs its actions, and fails all but the `working` ones."""
    engine = folder / "engine"
    engine.write_text(
        f"#!/bin/sh\necho $1 >> $0.log\ncase $1 in {working}) exit;; esac\n"
        f"echo {shlex.quote(error)} >&2\nexit 125\n"
    )
    engine.chmod(0o755)
    return ContainerSandbox("image:1", engine=engine, scratch=folder)


async def start(sandbox):
    try:
        await failures.start_sandbox(sandbox, Launch(name="box", task={}), None, Contents())
    finally:
        await sandbox.stop("box")


@pytest.mark.parametrize(
    ("output", "is_build", "kind"),
    [
        ("reading manifest 503 in example.test/a: manifest unknown", False, UnusableImage),
        ("pull access denied for a, repository does not exist", False, UnusableImage),
        ('Get "https://localhost/v2/": dial tcp: connection refused', False, UnusableImage),
        ("toomanyrequests: You have reached your pull rate limit", False, RegistryUnavailable),
        ("received unexpected HTTP status: 504 Gateway Time-out", True, RegistryUnavailable),
        ('building at STEP "RUN grep Bad Gateway": exit status 1', True, UnusableImage),
        ("no FROM statement found", True, UnusableImage),
        ("write /layer: no space left on device", True, HostUnusable),
        ("something new", False, SandboxError),
    ],
)
def test_an_engines_output_says_whose_fault_it_is(output, is_build, kind):
    assert type(failures.image_error(SandboxError(output), "it", is_build=is_build)) is kind


async def test_a_missing_image_is_pulled_once_for_all_rollouts(tmp_path, caplog):
    failures.warn_once.cache_clear()
    sandbox = sandbox_with_engine(tmp_path, "manifest unknown")
    for _ in range(3):
        with pytest.raises(UnusableImage):
            await start(sandbox)
    assert (tmp_path / "engine.log").read_text().split().count("pull") == 1
    assert caplog.text.count("image:1") == 1


async def test_a_start_waits_for_a_registry_but_not_for_ever(tmp_path, monkeypatch):
    monkeypatch.setattr(failures, "REGISTRY_PAUSES_S", (0, 0))
    with pytest.raises(RegistryUnavailable):
        await start(sandbox_with_engine(tmp_path, "toomanyrequests"))
    assert (tmp_path / "engine.log").read_text().split().count("pull") == 3


async def test_no_image_is_blamed_for_an_engine_that_does_not_work(tmp_path):
    with pytest.raises(HostUnusable, match="socket not found"):
        await start(sandbox_with_engine(tmp_path, "socket not found", working="rm"))


@pytest.mark.parametrize("flag", ["--load", "--force-rm"], ids=["buildx", "legacy"])
async def test_a_build_gets_only_flags_that_dockers_builder_has(tmp_path, flag):
    docker = tmp_path / "docker"
    docker.write_text(f"#!/bin/sh\necho Options: {flag}")
    docker.chmod(0o755)
    assert {"--load", "--force-rm"} & {*await ContainerEngine(docker).build_flags()} == {flag}
