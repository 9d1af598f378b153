"""Calls to an address from an earlier attempt go to that server's current address."""

from __future__ import annotations

import json

import httpx
import pytest
from starlette.responses import JSONResponse, RedirectResponse

from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import Address, Beginning, Record
from tests.gym_world import GymHarness, fence, until

ASK = {"messages": [{"content": "go"}]}
A, B, C, D = (f"http://127.0.0.1:{port}" for port in range(9001, 9005))
SECRET = "http://me:hush@127.0.0.1:9005/key-hush"
LIVES = {  # Each pair is the address of the policy server and of the tools in one attempt.
    "other ports": [(A, B), (C, D), (A, SECRET)],
    "ports change owners": [(A, B), (B, A), (A, B)],
    "below a path": [(A, SECRET), (A, B), (A, C)],
}


def life(root, loop, policy, tools, **options):
    """Build one attempt, whose tool server returns links to its own configured address."""
    world = GymHarness(root, loop, **options)
    world.agent._router = ServiceRouter({"policy": policy, "tools": tools}, world.inner, "policy")
    page = str(httpx.URL(f"{tools}/page", userinfo=b""))
    answers = {
        "link": JSONResponse(page),
        "redirect": RedirectResponse(page),
        "page": JSONResponse("a page"),
    }

    async def app(scope, receive, send):
        await answers[scope["path"].rpartition("/")[2]](scope, receive, send)

    world.resource.inner = app
    return world


async def through(root, lives, loop, **options):
    """Run a rollout across attempts and return its reply.

    Each attempt but the last is saved after one more turn.
    """
    expected, saved = {}, None
    for number, addresses in enumerate(lives):
        world, by = life(root, loop, *addresses, **options), fence(2, number + 1)
        if saved is not None:
            await world.stage(fence(1, number + 1), *saved)
            await world.release(fence(1, number + 1))
            expected = {"expect": "continuation", "expect_call": f"call-{number}"}
        run = {"attempt_index": number, "incarnation": number + 1, **expected}
        if number == len(lives) - 1:
            break
        world.upstream.open.clear()
        running = world.start(**run)
        await until(lambda world=world: world.upstream.asked)
        await world.prepare(by)
        world.upstream.open.set()
        await world.drain(by)
        saved = await world.publish(by)
        running.cancel()
    return await world.run(**run)


async def browse(task, http):
    """Follow a link from the first attempt on every turn, using a separate client, and then
    follow a redirect.
    """
    link, pages = (await http.get("http://tools/link")).json(), []
    for _ in range(3):
        await http.post("http://policy/v1/chat/completions", json=ASK)
        async with httpx.AsyncClient() as own:
            pages.append((await own.get(link)).json())
        pages.append((await http.get("http://tools/redirect", follow_redirects=True)).json())
    return pages


@pytest.mark.parametrize("lives", LIVES.values(), ids=LIVES)
async def test_links_and_redirects_from_earlier_attempts_reach_their_server(tmp_path, lives):
    reply = await through(tmp_path, lives, browse)
    assert (reply.result, reply.error, reply.replayed) == (["a page"] * 6, None, 2)


async def test_a_session_is_replayed_although_its_app_returns_a_new_address(tmp_path):
    reply = await through(tmp_path, [(A, B), (A, C), (A, D)], browse, codec=None, mode="replay")
    assert (reply.result, reply.replayed) == (["a page"] * 6, 2)


async def test_a_loop_that_is_given_a_current_address_reaches_its_current_owner(tmp_path):
    lives = LIVES["ports change owners"]
    given = iter(lives)

    async def loop(task, http):
        url = f"{next(given)[0]}/v1/chat/completions"
        return [(await http.post(url, json=ASK)).status_code for _ in range(3)]

    reply = await through(tmp_path, lives, loop)
    assert (reply.result, reply.replayed) == ([200] * 3, 2)


async def test_a_journal_stores_addresses_as_digests(tmp_path):
    await through(tmp_path, LIVES["below a path"][:2], browse)
    [file] = tmp_path.rglob("journals.jsonl")
    addresses = json.loads(file.read_text())["journal"]["addresses"]
    assert [service for service, *_ in addresses] == ["policy", "tools"]
    assert "hush" not in str(addresses)


def test_a_journal_increment_carries_its_new_addresses():
    before = Record(Beginning("00", 0, 0), addresses=(Address("tools", 0, 0, "a"),))
    now = Record(before.beginning, addresses=(*before.addresses, Address("tools", 1, 0, "b")))
    assert before.then(now.since(before)) == now
