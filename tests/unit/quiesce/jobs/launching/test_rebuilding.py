"""Clients and locks that a worker cannot import reach it as new ones with the same settings."""

import queue
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import trustme

from quiesce.jobs.launching.serializing import Serializer, loads
from tests.jobs.model import Model

IMPORTABLE = threading.Lock()


def sent(value):
    return loads(Serializer().dumps(value, "it"))


async def test_a_client_with_an_open_connection_keeps_its_settings():
    body = {"messages": [{"content": "hi"}]}
    with Model().running() as model:
        settings = {"base_url": model.url, "headers": {"a": "b"}, "cookies": {"c": "d"}}
        async with httpx.AsyncClient(**settings, timeout=77) as client:
            await client.post("/chat/completions", json=body)
            copy = sent(client)
        await copy.post("/chat/completions", json=body)
        await copy.aclose()
    assert model.requests[0] == model.requests[1]
    assert copy.timeout == client.timeout


def test_a_tls_context_trusts_the_same_authorities():
    context = ssl.create_default_context(cadata=trustme.CA().cert_pem.bytes().decode())
    copy = sent(context)
    assert copy.get_ca_certs() == context.get_ca_certs()
    assert (copy.check_hostname, copy.verify_mode) == (True, ssl.CERT_REQUIRED)


def test_locks_and_pools_arrive_unused():
    local = threading.local()
    local.name = "x"
    with ThreadPoolExecutor(1) as own, (lock := threading.Lock()):
        first, second, slots, pool, local = sent([lock, lock, threading.Semaphore(2), own, local])
    assert first is second
    assert not first.locked()
    assert [slots.acquire(blocking=False) for _ in range(3)] == [True, True, False]
    with pool:
        assert pool.submit(str.upper, local.name).result() == "X"


def test_what_can_be_imported_is_not_rebuilt():
    assert sent(IMPORTABLE) is IMPORTABLE


@pytest.mark.parametrize("kind", [queue.Queue, threading.Event])
def test_what_signals_between_threads_is_refused(kind):
    with pytest.raises(ValueError, match="cannot share"):
        sent(kind())
