"""Sets up Podman and gVisor, or Docker with ENGINE=docker, with all state in a temporary folder."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from tests.jobs.model import wait_until

ENGINE = os.environ.get("ENGINE", "podman")
INSTALLED = Path(__file__).parents[2] / ".venv-containers"
PODMAN = INSTALLED / "podman"
DOCKER = INSTALLED.with_name(".venv-docker") / "engine"
IMAGE = "localhost/terminal:1"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # of the image
# mini-swe-agent runs in a sandbox that mounts these host folders.
MINI, MINI_FOLDERS = f"{sys.prefix}/bin/mini", (sys.prefix, sys.base_prefix)

needs_tun = pytest.mark.skipif(not os.path.exists("/dev/net/tun"), reason="needs /dev/net/tun")
needs_podman = pytest.mark.skipif(ENGINE != "podman", reason="needs Podman")

CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
netns = "slirp4netns"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
tmp_dir = "{folder}/tmp"
conmon_path = ["{podman}/bin/conmon"]
helper_binaries_dir = ["{podman}/lib/podman", "{podman}/libexec/podman", "{podman}/bin"]
[engine.runtimes]
runc = ["{podman}/bin/runc"]
[network]
firewall_driver = "none"
network_config_dir = "{folder}/networks"
"""
STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{folder}/graph"
runroot = "{folder}/run"
"""


@contextmanager
def private_engines() -> Iterator[None]:
    """Put the engine's programs on PATH, with a store that is removed afterwards."""
    # Podman cleans up after a container in the background, and may still write to the store.
    with tempfile.TemporaryDirectory(prefix=f"{ENGINE}-", ignore_cleanup_errors=True) as name:
        env = {
            key: value
            for key, value in os.environ.items()
            if not (key.lower().endswith("_proxy") or key.startswith(("DOCKER_", "BUILDX_")))
        } | {
            "HOME": name,
            "XDG_RUNTIME_DIR": name,
            "HARBOR_TELEMETRY": "0",
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        }
        engine = {"podman": _podman, "docker": _docker}[ENGINE]
        with mock.patch.dict(os.environ, env, clear=True), engine(Path(name)):
            yield


@contextmanager
def _docker(folder: Path) -> Iterator[None]:
    if shutil.which("podman"):
        pytest.exit("Take podman off PATH, because sandboxes prefer it to Docker.")
    os.environ["PATH"] = f"{DOCKER}/usr/bin:{DOCKER}/usr/sbin:{os.environ['PATH']}"
    os.environ["DOCKER_HOST"] = f"unix://{folder}/socket"
    config = {
        "hosts": [os.environ["DOCKER_HOST"]],
        "data-root": f"{folder}/data",
        "deprecated-key-path": f"{folder}/key.json",
        "iptables": False,
    }
    (folder / "daemon.json").write_text(json.dumps(config))
    # With its own /run, it shares no containerd with an engine that the host may have.
    script = f"mount -t tmpfs tmpfs /run && exec dockerd --config-file {folder}/daemon.json"
    script += f" 2> {folder}/log"
    env = {"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": str(next(DOCKER.glob("lib/*-linux-*")))}
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script], env=env) as daemon:
        try:
            wait_until(lambda: daemon.poll() is not None or _run("docker", "info") == 0)
            assert daemon.poll() is None, (folder / "log").read_text()
            load = f"tar -c . | docker import -c 'WORKDIR /app' -c 'ENV PATH={PATH}' - {IMAGE}"
            subprocess.run(["sh", "-c", load], cwd=INSTALLED / "rootfs", check=True)
            yield
        finally:
            daemon.terminate()


@contextmanager
def _podman(folder: Path) -> Iterator[None]:
    config = folder / ".config/containers"
    config.mkdir(parents=True)
    shutil.copy(PODMAN / "etc/containers/policy.json", config)
    for file, text in (("containers.conf", CONTAINERS_CONF), ("storage.conf", STORAGE_CONF)):
        (config / file).write_text(text.format(folder=folder, podman=PODMAN))
    _copy_image(folder / "graph")
    os.environ.update(
        PATH=f"{INSTALLED}/bin:{os.environ['PATH']}",
        CONTAINERS_CONF=str(config / "containers.conf"),
        CONTAINERS_STORAGE_CONF=str(config / "storage.conf"),
        PODMAN_IGNORE_CGROUPSV1_WARNING="1",
    )
    try:
        yield
    finally:
        _run("podman", "rm", "--all", "--force", "--time=0")
        for line in reversed(Path("/proc/mounts").read_text().splitlines()):
            if (mount := line.split()[1]).startswith(f"{folder}/"):
                _run("umount", "--lazy", mount)


def containers() -> set[str]:
    return set(subprocess.check_output([ENGINE, "ps", "-aq"], text=True).split())


def _copy_image(store: Path) -> None:
    """Hard-link the image's immutable layers, because Podman cannot mount from a shared store."""
    for index in ("overlay-images", "overlay-layers"):
        shutil.copytree(INSTALLED / "images" / index, store / index)
    flags = "-al" if store.stat().st_dev == INSTALLED.stat().st_dev else "-a"
    subprocess.run(["cp", flags, INSTALLED / "images/overlay", store], check=True)


def _run(*argv: str) -> int:
    return subprocess.run(argv, capture_output=True, check=False, timeout=120).returncode


if __name__ == "__main__":
    with private_engines():
        sys.exit(subprocess.call(sys.argv[1:]))
