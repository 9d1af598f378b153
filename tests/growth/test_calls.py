"""The checks on each call are cheap, because nearly all calls have the same headers and routes."""

from __future__ import annotations

from typing import Any

import pytest

from quiesce.servers.http.asgi import is_control, segments
from quiesce.storage.journal.credentials import is_credential, recorded_route
from quiesce.util.secrets import redacted, redacted_url
from tests.growth.cpu_time import assert_linear


@pytest.mark.parametrize(
    ("guard", "asked"),
    [
        (is_credential, "x-quiesce-rollout"),
        (is_control, b"/v1/chat/completions"),
        (segments, b"/v1/chat/completions"),
    ],
)
def test_checks_of_common_headers_and_routes_are_cached(guard: Any, asked: Any) -> None:
    guard.cache_clear()
    assert len({guard(asked) for _ in range(1000)}) == 1
    assert guard.cache_info().misses == 1


@pytest.mark.parametrize("piece", [":/", "/", "://", "@", "key", "?a", "&key="])
def test_a_url_that_a_model_wrote_is_redacted_in_linear_time(piece):
    def redact(size):
        for guard in (redacted_url, redacted, recorded_route):
            guard(f"http://tools/:{piece * size}=")

    assert_linear(redact)
