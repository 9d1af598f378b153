"""`quiesce.testing.check_sessions` passes correct servers, and explains each fault it finds."""

from __future__ import annotations

import importlib
import os
import re
import signal
import time
from typing import Any

import httpx
import pytest

from quiesce.checks.session_check.processes import ServerForks
from quiesce.testing import check_loop, check_sessions
from tests.unit.quiesce.checks import shop


async def buy(http: httpx.AsyncClient) -> None:
    for item in ("tea", "salt"):
        await http.post("/add", json={"item": item})
    await http.post("/pay")


async def count(http: httpx.AsyncClient) -> None:
    await http.post("/count")


async def swallows(http: httpx.AsyncClient) -> None:
    """A client that swallows errors and keeps retrying."""
    while True:
        try:
            await buy(http)
        except AssertionError:
            continue
        return


async def stumbles(http: httpx.AsyncClient) -> None:
    await http.post("/break")


async def runs_code(http: httpx.AsyncClient) -> None:
    await http.post("/run-code")


@pytest.mark.parametrize("make", [shop.right, shop.replayed, shop.awaits])
@pytest.mark.parametrize("play", [buy, runs_code])
def test_a_correct_server_passes(make: Any, play: Any) -> None:
    check_sessions(make, play)


WRONG = [
    (
        shop.forgets_the_price,
        buy,
        "request 3, POST /pay, gets a different response from a new process",
    ),
    (shop.forgets_the_price, swallows, "request 3, POST /pay, gets a different response"),
    (shop.reads_half, buy, "than the one that was imported: ['price'] is 0, not "),
    (
        shop.keeps_the_price,
        buy,
        "POST /pay, gets a different response when the rollout starts over",
    ),
    (shop.writes_a_set, buy, "export_session('p0_g0'): BadValue: state: cart: a value of type set"),
    (
        shop.no_state,
        buy,
        """{"item":"salt"}, gets a different response from a new process, into which""",
    ),
    (shop.replayed, count, "kept running: p0_g0: POST /count, request 1 of 1, retur"),
    (shop.right, stumbles, "POST /break, is answered with 500"),
    (shop.unsaved, buy, "no codec and no mode"),
    (shop.fails, buy, "KeyError: 'DATABASE'"),
]


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("make", "play", "said"), WRONG, ids=[f"{one.__name__}-{two.__name__}" for one, two, _ in WRONG]
)
def test_a_faulty_server_fails_with_the_reason(make: Any, play: Any, said: str) -> None:
    with pytest.raises(AssertionError, match=re.escape(said)):
        check_sessions(make, play)


def test_a_reward_that_differs_in_a_binary_response_is_found() -> None:
    async def scores(http: httpx.AsyncClient) -> None:
        await http.post("/add", json={"item": "tea"})
        await http.post("/score")

    with pytest.raises(AssertionError, match="POST /score, gets a different response"):
        check_sessions(shop.forgets_the_price, scores)


def test_the_fork_server_shuts_down_after_its_child_has_died(tmp_path) -> None:
    forks = ServerForks(shop.right, tmp_path, 60.0)
    try:
        pid = forks.begin().pid
        os.kill(pid, signal.SIGKILL)
        while os.path.exists(f"/proc/{pid}"):
            time.sleep(0.01)
    finally:
        forks.close()
    assert forks._parent.returncode is not None


def test_a_module_that_exits_on_import_fails_the_check(tmp_path, monkeypatch) -> None:
    source = f"import os\nif os.getpid() != {os.getpid()}: raise SystemExit(2)\ndef make(): ..."
    (tmp_path / "exits_on_import.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(AssertionError, match="SystemExit: 2"):
        check_sessions(importlib.import_module("exits_on_import").make, buy)


def test_the_server_factory_must_be_importable_by_a_new_process() -> None:
    with pytest.raises(ValueError, match="module-level function"):
        check_sessions(lambda root, token: shop.right(root, token), buy)


async def shops(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    bought = []
    for item in ("tea", "salt"):
        asked = {"messages": [{"role": "user", "content": f"{item}? {bought}"}]}
        await http.post("http://policy/v1/chat/completions", json=asked)
        bought.append((await http.post("http://shop/add", json={"item": item})).json())
    return [bought, (await http.post("http://shop/pay")).json()]


@pytest.mark.parametrize("make", [shop.right, shop.replayed])
def test_check_loop_works_with_a_server_that_uses_randomness(make: Any) -> None:
    """The server has module-level state, and its ids, prices and times reach the loop's output."""
    assert len(check_loop(shops, model=["yes", "no"], servers=[make]).cuts) == 2
