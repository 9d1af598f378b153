"""Sets up the Podman and gVisor of .venv-containers to keep their state in a temporary folder."""

from __future__ import annotations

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

INSTALLED = Path(__file__).parents[2] / ".venv-containers"
PODMAN = INSTALLED / "podman"
IMAGE = "localhost/terminal:1"
# mini-swe-agent runs in a sandbox that mounts these host folders.
MINI, MINI_FOLDERS = f"{sys.prefix}/bin/mini", (sys.prefix, sys.base_prefix)

needs_tun = pytest.mark.skipif(not os.path.exists("/dev/net/tun"), reason="needs /dev/net/tun")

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
    """Put podman and runsc on PATH, with a store that is removed afterwards."""
    # Podman cleans up after a container in the background, and may still write to the store.
    with tempfile.TemporaryDirectory(prefix="podman-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        config = folder / ".config/containers"
        config.mkdir(parents=True)
        shutil.copy(PODMAN / "etc/containers/policy.json", config)
        for file, text in (("containers.conf", CONTAINERS_CONF), ("storage.conf", STORAGE_CONF)):
            (config / file).write_text(text.format(folder=folder, podman=PODMAN))
        _copy_image(folder / "graph")
        env = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")} | {
            "PATH": f"{INSTALLED}/bin:{os.environ['PATH']}",
            "HOME": name,
            "XDG_RUNTIME_DIR": name,
            "CONTAINERS_CONF": str(config / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(config / "storage.conf"),
            "PODMAN_IGNORE_CGROUPSV1_WARNING": "1",
            "HARBOR_TELEMETRY": "0",
            "LITELLM_LOCAL_MODEL_COST_MAP": "True",
        }
        with mock.patch.dict(os.environ, env, clear=True):
            try:
                yield
            finally:
                _run("podman", "rm", "--all", "--force", "--time=0")
                for line in reversed(Path("/proc/mounts").read_text().splitlines()):
                    if (mount := line.split()[1]).startswith(f"{folder}/"):
                        _run("umount", "--lazy", mount)


def _copy_image(store: Path) -> None:
    """Hard-link the image's immutable layers, because Podman cannot mount from a shared store."""
    for index in ("overlay-images", "overlay-layers"):
        shutil.copytree(INSTALLED / "images" / index, store / index)
    flags = "-al" if store.stat().st_dev == INSTALLED.stat().st_dev else "-a"
    subprocess.run(["cp", flags, INSTALLED / "images/overlay", store], check=True)


def _run(*argv: str) -> None:
    subprocess.run(argv, capture_output=True, check=False, timeout=120)


if __name__ == "__main__":
    with private_engines():
        sys.exit(subprocess.call(sys.argv[1:]))
