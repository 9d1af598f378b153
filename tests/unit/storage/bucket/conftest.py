"""Fixtures that run a local S3 server and remove the delays between retries."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from quiesce.storage.bucket import requests
from quiesce.storage.folder import draft
from tests import s3


@pytest.fixture(autouse=True)
def _look_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draft, "POLL_EVERY_S", 0.0)
    monkeypatch.setattr(requests, "CONFLICT_PAUSES_S", (0.0, 0.0))


@pytest.fixture
def served(tmp_path: Path) -> Iterator[s3.Bucket]:
    """A local S3 server. Clients without an endpoint or credentials also send requests to it."""
    with s3.served() as bucket:
        here = dict.fromkeys(("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT"), bucket.endpoint)
        with s3.own_environment(tmp_path, **here):
            yield bucket
