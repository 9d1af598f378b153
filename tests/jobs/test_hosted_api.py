"""API keys and rate limits, between a policy server and the model."""

import asyncio
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import httpx
import pytest

from quiesce.jobs.workers import hosted_api
from quiesce.jobs.workers.hosted_api import HostedApi
from quiesce.servers.runs.retries import SEND_ONCE, retry_after_s

KEY = "sk-0123456789"


@pytest.fixture
def clock(monkeypatch):
    """Return a fake clock, in seconds, that advances only when the code sleeps."""
    now = [0.0]

    async def sleep(seconds):
        now[0] += seconds

    monkeypatch.setattr(hosted_api, "asyncio", type("Asyncio", (), {"sleep": sleep}))
    return now


async def post(transport, **headers):
    return await httpx.AsyncClient(transport=transport).post("http://model/x", headers=headers)


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        ({}, {"authorization": f"Bearer {KEY}"}),
        ({"authorization": "Bearer unused"}, {"authorization": f"Bearer {KEY}"}),
        ({"x-api-key": "unused"}, {"x-api-key": KEY}),
        ({"authorization": "Bearer mine"}, {"authorization": "Bearer mine"}),
    ],
)
async def test_the_key_is_added_only_where_the_agent_has_none(given, sent):
    echo = httpx.MockTransport(lambda request: httpx.Response(200, json=dict(request.headers)))
    headers = (await post(HostedApi(echo, KEY), **given)).json()
    assert {name: headers[name] for name in headers.keys() & {"authorization", "x-api-key"}} == sent


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({"retry-after": "7"}, 7),
        ({"retry-after": "7", "retry-after-ms": "250"}, 0.25),
        ({"retry-after": "-1"}, 0.05),
        ({"retry-after": "Mon, 01 Jan 2001 00:00:00 GMT"}, 0.05),
        ({"retry-after": "soon"}, None),
        ({}, None),
    ],
)
def test_retry_after_is_read(headers, seconds):
    assert retry_after_s(httpx.Headers(headers)) == seconds


def test_retry_after_may_be_a_date():
    date = format_datetime(datetime.now(UTC) + timedelta(hours=5), usegmt=True)
    assert 4 * 3600 < retry_after_s(httpx.Headers({"retry-after": date})) <= 5 * 3600


@pytest.mark.parametrize(
    ("text", "asked", "headers"),
    [("", "1000", {}), ("Request too large", "1", {}), ("", "1", {SEND_ONCE: "yes"})],
)
async def test_a_rate_limit_that_is_not_waited_for_delays_no_call(clock, text, asked, headers):
    limit = httpx.Response(429, text=text, headers={"retry-after": asked})
    replies = iter([limit, httpx.Response(200)])
    api = HostedApi(httpx.MockTransport(lambda request: next(replies)), None)
    assert [(await post(api, **headers)).status_code for _ in range(2)] == [429, 200]
    assert clock == [0]


@pytest.mark.parametrize(("status", "is_repeated"), [(429, True), (503, False), (500, False)])
async def test_without_retry_after_only_a_rate_limited_call_is_retried(clock, status, is_repeated):
    api = HostedApi(httpx.MockTransport(lambda request: httpx.Response(status)), None)
    assert (await asyncio.wait_for(post(api), 60)).status_code == status
    assert (clock[0] > hosted_api.MAX_WAIT_S / 2) == is_repeated


@pytest.mark.parametrize(
    ("accepted", "status", "tried"),
    [
        ({"x-api-key": KEY}, 200, ["x-api-key"] * 2),
        ({"authorization": f"Bearer {KEY}"}, 200, ["x-api-key", *["authorization"] * 2]),
        ({}, 401, ["x-api-key", "authorization"] * 2),
    ],
)
async def test_messages_get_the_key_in_the_one_header_that_works(accepted, status, tried):
    seen = []

    def respond(request):
        [name] = request.headers.keys() & {"authorization", "x-api-key"}
        seen.append(name)
        return httpx.Response(200 if {name: request.headers[name]} == accepted else 401, text=KEY)

    transport = HostedApi(httpx.MockTransport(respond), KEY)
    headers = {"anthropic-version": "2023-06-01", "authorization": "Bearer unused"}
    for _ in range(2):
        response = await post(transport, **headers)
        assert response.status_code == status
        assert response.is_success or KEY not in response.text
    assert seen == tried
