"""Third-party object store emulators, each run as a process on a free local port."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from tests.fresh import REPOSITORY
from tests.stores.job import ACCOUNT, BUCKET, KEY

NAMES = {"s3": "S3 (moto)", "azure": "Azure (Azurite)", "gcs": "GCS (emulator, our XML routes)"}
AZURITE = Path(sys.prefix) / "node_modules/.bin/azurite-blob"
COMMANDS = {
    "s3": (sys.executable, "-m moto.server -H 127.0.0.1 -p {port}"),
    "azure": (
        AZURITE,
        "--blobHost 127.0.0.1 --blobPort {port} --disableTelemetry --inMemoryPersistence --silent "
        "--skipApiVersionCheck",
    ),
    "gcs": (sys.executable, f"-m tests.stores.gcs {{port}} {BUCKET}"),
}


@contextmanager
def running(kind: str, folder: Path) -> Iterator[int]:
    """Run an emulator with one empty bucket, and yield its port."""
    if not AZURITE.exists():
        pytest.skip("needs the servers that make test-stores installs")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    program, arguments = COMMANDS[kind]
    command = [program, *arguments.format(port=port).split()]
    env = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "PYTHONPATH": str(REPOSITORY),
        "AWS_EC2_METADATA_DISABLED": "true",
        "AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}",
    }
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=env, stdout=log, stderr=log) as process,
    ):
        try:
            while not _listens(port):
                assert process.poll() is None, (folder / "log").read_text()
                time.sleep(0.05)
            _create_bucket(kind, f"http://127.0.0.1:{port}")
            yield port
        finally:
            process.kill()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _create_bucket(kind: str, url: str) -> None:
    if kind == "s3":
        httpx.put(f"{url}/{BUCKET}", timeout=None, trust_env=False).raise_for_status()
    elif kind == "azure":
        from azure.storage.blob import BlobServiceClient

        key = {"account_name": ACCOUNT, "account_key": KEY}
        with BlobServiceClient(f"{url}/{ACCOUNT}", key, use_env_settings=False) as service:
            service.create_container(BUCKET)
