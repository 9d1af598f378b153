"""Calls to models on other hosts are recorded, and behave as they do without quiesce."""

import asyncio
import socket
import ssl
from contextvars import ContextVar

import aiohttp
import httpx
import pytest
import trustme
from starlette.responses import JSONResponse

from quiesce.participants.histories.conversation import conversation
from quiesce.participants.histories.history import History
from quiesce.replay.other_hosts import is_model_route
from quiesce.testing import check_loop, replay
from tests.gym_world import GymHarness, fence
from tests.jobs.model import Model, until
from tests.unit.quiesce.checks.replay_check.loops import finished

ROUTE = "/v1/chat/completions"
BODY = {"model": "judge", "messages": [{"role": "user", "content": "Grade it."}]}
KEY = "sk-0123456789abcdefXYZ"
OPTIONS = {"json": BODY, "headers": {"authorization": f"Bearer {KEY}"}}
NO_TRUST = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


async def with_httpx(url, limit_s=None, tls=NO_TRUST, proxy=None):
    timeout = httpx.Timeout(None, read=limit_s)
    async with httpx.AsyncClient(timeout=timeout, verify=tls, proxy=proxy) as client:
        response = await client.post(url, **OPTIONS)
    return [response.status_code, response.text]


async def with_blocking_httpx(url, limit_s=None, tls=NO_TRUST, proxy=None):
    timeout = httpx.Timeout(None, read=limit_s)
    response = await asyncio.to_thread(
        httpx.post, url, timeout=timeout, verify=tls, proxy=proxy, **OPTIONS
    )
    return [response.status_code, response.text]


async def with_aiohttp(url, limit_s=None, tls=NO_TRUST, proxy=None):
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_read=limit_s)) as session:
        response = await session.post(url, ssl=tls, proxy=proxy, **OPTIONS)
        return [response.status, await response.text()]


async def with_own_event_loop(url, **options):
    return await asyncio.to_thread(lambda: asyncio.run(with_httpx(url, **options)))


@pytest.fixture(params=[with_httpx, with_blocking_httpx, with_aiohttp, with_own_event_loop])
def post(request):
    return request.param


@pytest.fixture
def judge():
    with Model().running() as running:
        yield running


async def same_as_plain(root, post, url, **options):
    """Check that a call has the same outcome in a rollout and outside it, and return that."""

    async def loop(*_):
        try:
            return await post(url, **options)
        except (httpx.HTTPError, aiohttp.ClientError) as error:
            return [type(error).__name__, str(error)]

    reply = await GymHarness(root, loop).run(with_journal=True)
    assert (reply.error, reply.turns, reply.result) == (None, 0, await loop())
    journal = History.of_reply(reply).journal
    assert (len(journal.entries), journal.unrecorded) == (1, ())
    return reply.result[0]


async def test_an_overloaded_judge_gets_the_clients_request_once(tmp_path, post, judge):
    judge.refuse = lambda _: JSONResponse({}, 503)
    assert await same_as_plain(tmp_path, post, judge.url + ROUTE) == 503
    recorded, plain = judge.requests
    assert recorded == plain


async def test_failures_raise_the_clients_own_errors(tmp_path, post, judge):
    judge.holds = lambda *_: True
    assert "Timeout" in await same_as_plain(tmp_path, post, judge.url + ROUTE, limit_s=0.02)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}{ROUTE}"
        assert "Connect" in await same_as_plain(tmp_path, post, url)


async def test_the_clients_tls_and_proxy_settings_apply(tmp_path, post):
    async def answer(reader, writer):
        await reader.readuntil(b"}]}")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        writer.close()

    authority = trustme.CA()
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(serving)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(trusting)
    async with (
        await asyncio.start_server(answer, "127.0.0.1", 0, ssl=serving) as secure,
        await asyncio.start_server(answer, "127.0.0.1", 0) as plain,
    ):
        address = f"127.0.0.1:{secure.sockets[0].getsockname()[1]}{ROUTE}"
        proxy = f"http://127.0.0.1:{plain.sockets[0].getsockname()[1]}"
        assert await same_as_plain(tmp_path, post, f"https://{address}", tls=trusting) == 200
        assert "Connect" in await same_as_plain(tmp_path, post, f"https://{address}")
        assert await same_as_plain(tmp_path, post, f"http://{address}", proxy=proxy) == 200


def test_a_restored_rollout_does_not_call_the_judge_again(post, judge):
    async def loop(_, http):
        verdict = await post(judge.url + ROUTE)
        await http.post(f"http://policy{ROUTE}", json=BODY)
        return verdict

    assert "1 exact" in str(check_loop(loop, model=["a"]))
    assert len(judge.requests) == 2  # for the reference, and for the run that is saved


async def test_a_replay_may_call_a_judge_that_has_moved(tmp_path, judge):
    urls = iter([judge.url, "http://judge.invalid"])

    async def loop(*_):
        return await with_httpx(next(urls) + ROUTE)

    history = await finished(loop, tmp_path)
    assert (await replay(history, loop)).outcome == "same_result"


class OverBudget(Exception):
    def __init__(self, *, account):
        super().__init__(account)


@pytest.mark.parametrize("is_async", [True, False])
def test_a_transport_has_the_agents_context_and_its_own_errors(is_async):
    account = ContextVar("account")

    class Metered:
        def handle_request(self, _):
            raise OverBudget(account=account.get())

        async def handle_async_request(self, request):
            self.handle_request(request)

    async def loop(_, http):
        account.set("red")
        url = f"http://judge.invalid{ROUTE}"
        if is_async:
            call = httpx.AsyncClient(transport=Metered()).post(url)
        else:
            call = asyncio.to_thread(httpx.Client(transport=Metered()).post, url)
        with pytest.raises(OverBudget, match="red"):
            await call
        await http.post(f"http://policy{ROUTE}", json=BODY)

    assert check_loop(loop, model=["a"]).count("exact") == 1


async def test_a_save_does_not_wait_for_the_judge(tmp_path, post, judge):
    judge.holds = lambda *_: True
    world = GymHarness(tmp_path, lambda *_: post(judge.url + ROUTE))
    run = world.start()
    await until(lambda: judge.held)
    _, reports = await world.save(fence(1), drain="none")
    assert len(reports["agent"].continuations) == 1
    judge.release()
    await world.release(fence(1))
    assert (await run).json()["result"][0] == 200


async def test_a_history_shows_the_call_without_its_key(tmp_path, judge):
    judge.refuse = lambda _: JSONResponse({"error": f"Wrong key: {KEY}."}, 401)
    world = GymHarness(tmp_path, lambda *_: with_httpx(f"{judge.url}/{KEY}{ROUTE}?key={KEY}"))
    history = History.of_reply(await world.run(with_journal=True))
    assert KEY not in repr(history.journal)
    assert "Wrong key: ***." in str(conversation(history))


@pytest.mark.parametrize(
    ("path", "is_model"),
    [
        ("/openai/deployments/big/chat/completions?api-version=1", True),
        ("/v1/responses", True),
        ("/v1/embeddings", True),
        ("/v1/messages?beta=true", True),
        ("/v1beta/models/flash:streamGenerateContent?alt=sse", True),
        ("/api/chat", True),
        ("/v1/threads/7/messages", False),
        ("/messages/?session_id=1", False),
        ("/execute?next=/chat/completions", False),
    ],
)
def test_only_routes_of_model_apis_are_recognized(path, is_model):
    assert is_model_route(httpx.URL(path)) == is_model
