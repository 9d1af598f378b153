"""Addresses, choices and roots of Gym servers are checked before any rollout depends on them."""

import errno
import os
import re
import shutil
from contextlib import asynccontextmanager
from types import SimpleNamespace

import httpx
import pytest

from quiesce import Config, Engine, FolderStore, MemoryStore, RestoreFailed, Saved
from quiesce.gym import (
    AgentServer,
    Gym,
    GymCoordinator,
    GymServer,
    HttpSink,
    PolicyServer,
    ResourceServer,
)
from quiesce.object_store import BucketStore
from quiesce.participants.gym.protocol import wire
from quiesce.servers.hold import part
from tests.gym_world import TOKEN, Rows
from tests.harness.model import MockModel

URL = "http://127.0.0.1:8000"


def agent(url=URL, **options):
    return AgentServer("agent", None, {"policy": url}, "root", TOKEN, **options)


def policy(url=URL, root="root", **options):
    return PolicyServer("policy", url, Rows(), root, TOKEN, **options)


def tools(**options):
    return ResourceServer("tools", None, root="root", token=TOKEN, **options)


TAKING_URLS = {
    "policy server 'p'": lambda url: GymServer("policy", "p", url),
    "servers['policy']": agent,
    "upstream": policy,
    "HttpSink": lambda url: HttpSink(url, TOKEN),
}


@pytest.mark.parametrize(
    ("url", "fix"),
    [
        ("localhost:8000", "write 'http://localhost:8000'"),
        ("127.0.0.1:8000", f"write '{URL}'"),
        ("htp://127.0.0.1:8000", f"write '{URL}'"),
        ("http:/127.0.0.1:8000", f"write '{URL}'"),
        ("http//127.0.0.1:8000", f"write '{URL}'"),
        ("htps://node", "write 'https://node'"),
        (f"{URL}\n", "line break"),
        (f" {URL}", "space"),
        (f"\ufeff{URL}", "invisible"),
        (f'"{URL}"', "quotes"),
        ("http://node 7:8000", "no valid host"),
        ("http://:8000", "no valid host"),
        ("http://$HOST:8000", "no valid host"),
        (f"http://{URL}", "no valid host"),
        ("http://node:None", "check the port"),
        ("http://node:80000", "port outside"),
        ("unix:/run/tools", "socket=PATH"),
        ("", "missing"),
        (None, "missing"),
        (f"{URL}?key=hunter2", "query"),
        ("me:hunter2@node:8000", "must start with"),
        ("http//me:hunter2@node", "must start with"),
        ("http://me:hunter2/x@node", "%XX"),
    ],
)
def test_a_wrong_url_is_rejected_where_it_is_given(url, fix):
    for argument, make in TAKING_URLS.items():
        with pytest.raises(ValueError, match=f"{re.escape(argument)}: .*{re.escape(fix)}") as error:
            make(url)
        assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    "url", [URL, "HTTP://gpu_7", "https://a:b@node.test/gym", "http://[::1]:8"]
)
def test_a_url_may_end_with_a_slash(url):
    assert GymServer("agent", "a", f"{url}/").url == url


@pytest.mark.parametrize("upstream", [f"{URL}/v1", f"{URL}/v1/"])
@pytest.mark.parametrize("route", ["/v1/chat/completions", "/chat/completions"])
async def test_an_upstream_may_end_with_v1(upstream, route):
    server = policy(upstream, inner=httpx.ASGITransport(MockModel().app))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(server.app)) as http:
        reply = await http.post(URL + route, json={"messages": [{"content": "hi"}]})
    assert "reply to hi" in reply.text


@pytest.mark.parametrize(
    ("make", "argument", "typed", "meant"),
    [
        (agent, "mode", "restart-only", "restart_only"),
        (agent, "isolation", "Shared", "shared"),
        (policy, "tokens", "require", "required"),
        (tools, "mode", "Replay", "replay"),
        (tools, "isolation", "session", "per_session"),
        (lambda kind: GymServer(kind, "tools", URL), "kind", "resources", "resource"),
    ],
)
def test_a_misspelt_choice_is_rejected(make, argument, typed, meant):
    with pytest.raises(ValueError, match=f"{argument} .*must be .*did you mean '{meant}'"):
        make(**{argument: typed})


@asynccontextmanager
async def job(server, store):
    transport = httpx.ASGITransport(server.app)
    actor = GymCoordinator([GymServer("policy", "policy", URL)], TOKEN, transport=transport)
    engine = Engine(Config(), store, [Gym([actor])])
    try:
        yield engine
    finally:
        await engine.close()


async def saves(server, store):
    async with job(server, store) as engine:
        await engine.restore(if_none="start")
        return isinstance(await engine.save(), Saved)


@pytest.mark.parametrize(
    ("root", "problem"),
    [
        ("missing", "does not exist"),
        (".", "is not the job's"),
        ("other", "belongs to another job"),
        ("copy", "is an older copy"),
    ],
)
async def test_a_server_with_another_root_stops_the_start(root, problem, tmp_path):
    for name in ("ours", "other"):
        async with job(policy(), FolderStore(tmp_path / name)) as engine:
            await engine.open()
    shutil.copytree(tmp_path / "ours", tmp_path / "copy")
    server = policy(root=tmp_path / root)
    with pytest.raises(RestoreFailed, match=f"{problem}.*{tmp_path / 'ours'}: start policy with"):
        await saves(server, FolderStore(tmp_path / "ours"))
    assert not server.gate.closed
    assert await saves(policy(root=tmp_path / "ours"), FolderStore(tmp_path / "ours"))


async def test_taking_over_a_server_with_another_root_warns(tmp_path, caplog):
    async with job(policy(root=tmp_path / "other"), FolderStore(tmp_path / "ours")) as engine:
        await engine.restore(if_none="start", if_foreign="take_over")
    assert "every save will fail: policy server 'policy'" in caplog.text


async def test_a_server_that_cannot_write_stops_the_start(tmp_path, monkeypatch):
    def denied(root):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_RDONLY))
    with pytest.raises(RestoreFailed, match="read-only"):
        await saves(policy(root=tmp_path), FolderStore(tmp_path))
    monkeypatch.setattr(part, "read_identity", denied)
    with pytest.raises(RestoreFailed, match="group_write"):
        await saves(policy(root=tmp_path), FolderStore(tmp_path))


@pytest.mark.parametrize("root", ["~/ours", "ours"])
async def test_a_root_is_resolved_when_the_server_is_created(root, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    server = policy(root=root)
    monkeypatch.chdir(tmp_path.parent)
    assert await saves(server, FolderStore(tmp_path / "ours"))


async def test_the_root_of_a_job_in_a_bucket_is_its_staging_folder(tmp_path):
    (tmp_path / "bucket").mkdir()
    for staging in (tmp_path / "first", tmp_path / "second"):
        store = BucketStore(f"file://{tmp_path}/bucket", staging)
        assert await saves(policy(root=staging), store)


async def test_a_server_need_not_offer_the_root_check(tmp_path):
    server = policy(root=tmp_path)
    del server.app.routes[wire.CHECK_ROOT]
    assert await saves(server, FolderStore(tmp_path))


async def test_a_store_without_a_folder_needs_no_root():
    async with job(policy(), MemoryStore()) as engine:
        assert (await engine.restore(if_none="start")).snapshot is None
