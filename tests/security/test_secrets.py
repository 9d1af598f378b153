"""Tokens, keys and passwords do not leak into errors or logs, to other users of the machine, or to
subprocesses that a tool starts."""

from __future__ import annotations

import asyncio
import dataclasses
import importlib
import inspect
import logging
import os
import pkgutil
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import attrs
import httpx
import pytest
import uvicorn

import quiesce
from quiesce.cli import main
from quiesce.gym import (
    AgentServer,
    GymCoordinator,
    GymServer,
    HttpSink,
    PolicyServer,
    ResourceServer,
    checkpointed_nemo_server,
    receiving,
    serve,
    start_actor,
)
from quiesce.integrations.nemo_gym.wrapping import NemoSettings
from quiesce.object_store import BucketStore
from quiesce.participants.gym.client.client import GymClient
from quiesce.storage.folder.key import load_key
from quiesce.util.secrets import environment, redacted
from tests.gym_world import Rows, play
from tests.harness.model import MockModel
from tests.integration.http_support import serving

SECRET = "s3cr3t-of-somebody"
OURS = ("QUIESCE_TOKEN", "QUIESCE_RUN_TOKEN", "QUIESCE_KEY")


# -- tokens that no header can carry ---------------------------------------------------------------


async def nothing(scope: Any, receive: Any, send: Any) -> None:
    """An ASGI app that does nothing."""


def from_environment(name: str) -> Callable[[str], Any]:
    def read(token: str) -> NemoSettings:
        with pytest.MonkeyPatch.context() as patch:
            for one in ("QUIESCE_ROOT", "QUIESCE_TOKEN"):
                patch.setenv(one, "good")
            patch.setenv(name, token)
            return NemoSettings.read()

    return read


AGENT: Any = ("a", play, {"policy": "http://p"}, "root")
TAKE_A_TOKEN: dict[str, tuple[str, Callable[[str], Any]]] = {
    "GymCoordinator": ("token", lambda token: GymCoordinator([], token)),
    "GymCoordinator, runs": ("run_token", lambda token: GymCoordinator([], None, run_token=token)),
    "GymClient": ("token", lambda token: GymClient([], token)),
    "start_actor": ("token", lambda token: start_actor([], token)),
    "start_actor, runs": ("run_token", lambda token: start_actor([], None, run_token=token)),
    "AgentServer": ("token", lambda token: AgentServer(*AGENT, token)),
    "AgentServer, runs": ("run_token", lambda token: AgentServer(*AGENT, None, run_token=token)),
    "PolicyServer": ("token", lambda token: PolicyServer("p", "http://u", Rows(), "root", token)),
    "ResourceServer": ("token", lambda token: ResourceServer("r", nothing, root="r", token=token)),
    "HttpSink": ("token", lambda token: HttpSink("http://t", token)),
    "receiving": ("token", lambda token: receiving(Rows(), token, 0)),
    "QUIESCE_TOKEN": ("QUIESCE_TOKEN", from_environment("QUIESCE_TOKEN")),
    "QUIESCE_RUN_TOKEN": ("QUIESCE_RUN_TOKEN", from_environment("QUIESCE_RUN_TOKEN")),
}


@pytest.mark.tries("a token that no header can carry")
@pytest.mark.parametrize("where", TAKE_A_TOKEN)
@pytest.mark.parametrize(
    ("form", "way_out"),
    [("{}\n", ".strip()"), ("{}\r\n", ".strip()"), (" {}", ".strip()"), ("{}\n{}", "make one")],
)
def test_a_token_that_is_invalid_in_a_header_is_refused_early_without_leaking_it(
    where, form, way_out, monkeypatch, tried
):
    """A token that was read with `Path.read_text()` often ends with a newline."""
    monkeypatch.setitem(sys.modules, "ray", ModuleType("ray"))  # Ray is never called.
    argument, take = TAKE_A_TOKEN[where]
    with pytest.raises(ValueError, match=f"^{argument}: the token ") as refused:
        take(form.format(SECRET, SECRET))
    assert way_out in str(refused.value)
    assert SECRET not in str(refused.getrepr(chain=True, showlocals=False, style="short"))
    tried()


@pytest.mark.parametrize("where", [name for name in TAKE_A_TOKEN if "QUIESCE" not in name])
def test_an_empty_token_is_refused_everywhere(where, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", ModuleType("ray"))
    argument, take = TAKE_A_TOKEN[where]
    with pytest.raises(ValueError, match=f"{argument}: the token is empty: make one with"):
        take("")


@pytest.mark.parametrize("token", ["two words", "a\tb", "schlüssel", "a\x01b", "~" * 4000, "%0A"])
def test_any_token_that_is_valid_in_a_header_is_accepted(tmp_path, token):
    """This uses a socket and uvicorn's own parser, because an in-process app accepts any header.

    A user name and password in the URL do not interfere with the token.
    """
    server = ResourceServer("tools", nothing, root=tmp_path, token=token, mode="stateless")

    async def ask(url: str) -> str:
        listed = GymServer("resource", "tools", url)
        client = GymClient([listed], token)
        try:
            return (await client.capabilities(listed, 9.0)).name
        finally:
            await client.aclose()

    with serving({"tools": server.app}, parser="h11") as urls:
        assert asyncio.run(ask(urls["tools"].replace("//", "//me:password@"))) == "tools"


# -- passwords in URLs -----------------------------------------------------------------------------


@pytest.mark.tries("a password in a URL")
@pytest.mark.parametrize(
    "url",
    [
        f"http://me:{SECRET}@127.0.0.1:9",
        f"http://{SECRET}@127.0.0.1:9",
        f"http://me:a/{SECRET}@127.0.0.1:9",
        f"http://me:1?@{SECRET}@127.0.0.1:9",
        f"http://127.0.0.1:9?key={SECRET}",
    ],
)
def test_client_errors_and_reprs_do_not_leak_a_url_password(url, tried):
    """This includes passwords with reserved characters, which make the URL parse differently."""
    shown = []

    async def ask() -> None:
        server = GymServer("agent", "a0", url)
        shown.extend([str(server), repr(server)])
        client = GymClient([server], None, retry_pauses_s=())
        try:
            await client.capabilities(server, 9.0)
        finally:
            await client.aclose()

    with pytest.raises(Exception, match=r"127\.0\.0\.1:9") as failed:
        asyncio.run(ask())
    for told in (str(failed.value), repr(failed.value), *shown):
        assert SECRET not in told
        assert "127.0.0.1:9" in told
        tried()


@pytest.mark.tries("a password in a URL")
def test_a_url_password_is_sent_to_the_model_server_but_not_logged(tmp_path, caplog, tried):
    """The URL's user name and password are sent as basic auth, as other HTTP clients do."""
    caplog.set_level(logging.DEBUG)
    seen = list[Any]()
    upstream = MockModel()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        seen.append(dict(scope["headers"]).get(b"authorization"))
        await upstream.app(scope, receive, send)

    async def ask(url: str) -> None:
        policy = PolicyServer("p0", url, Rows(), tmp_path, None)
        sink = HttpSink(url, "token")
        through = httpx.ASGITransport(policy.app)
        async with httpx.AsyncClient(transport=through, base_url=f"http://you:{SECRET}@p") as http:
            body = {"messages": [{"content": "hello"}]}
            reply = await http.post(f"/v1/chat/completions?key={SECRET}&user=7", json=body)
            assert reply.status_code == 200
        with pytest.raises(OSError, match="was refused: 404"):
            await sink.put("row", {})
        assert SECRET not in policy.waits_for("p1_g0/call-1")
        await policy.aclose()
        await sink.close()

    with serving({"model": app}) as urls:
        asyncio.run(ask(urls["model"].replace("//", f"//me:{SECRET}@")))
    assert seen == [httpx.BasicAuth("me", SECRET)._auth_header.encode()] * 2
    assert "HTTP Request: POST http://***@p/" in caplog.text
    assert "/v1/chat/completions?key=***&user=7" in caplog.text
    assert SECRET not in caplog.text
    tried()


@pytest.mark.tries("a password in a URL")
@pytest.mark.parametrize("made", [lambda url: PolicyServer("p", url, Rows(), "r", None),
                                  lambda url: HttpSink(url, "token")])  # fmt: skip
def test_an_invalid_url_is_refused_without_leaking_its_password(made, tried):
    with pytest.raises(ValueError, match=r"'http://\*\*\*@vllm' is not a URL: .* as %XX") as bad:
        made(f"http://me:{SECRET}/{SECRET}@vllm")
    assert SECRET not in str(bad.getrepr(chain=True, showlocals=False, style="short"))
    tried()


@pytest.mark.tries("a password in a URL")
@pytest.mark.parametrize("url", [f"s3://ID:{SECRET}/{SECRET}@bucket/run7", f"ftp://me:{SECRET}@b"])
@pytest.mark.parametrize("command", ["list", "show", "verify", "status", "trace"])
def test_errors_redact_the_secret_in_a_bucket_url(tmp_path, url, command, capsys, tried):
    with pytest.raises(ValueError, match="as a bucket") as bad:
        BucketStore(url, tmp_path)
    assert main([command, url]) == 1
    said = capsys.readouterr()
    assert "***@b" in said.err
    assert SECRET not in f"{said}{bad.getrepr(chain=True, showlocals=False, style='short')}"
    tried()


def test_url_passwords_and_keys_are_redacted_in_log_text():
    said = f"GET http://me:{SECRET}@s3/b?list=2&X-Sig={SECRET}&api_key={SECRET} in 2 ms, a@b"
    left = "GET http://***@s3/b?list=2&X-Sig=***&api_key=*** in 2 ms, a@b"
    assert redacted(said) == left


# -- files and the environment ---------------------------------------------------------------------


@pytest.fixture
def nobody_else() -> Iterator[None]:
    """Clear the umask, so that new files are open to all users unless their creator sets a mode."""
    before = os.umask(0)
    yield
    os.umask(before)


def with_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in OURS:
        monkeypatch.setenv(name, SECRET)


def seen_by_a_child() -> str:
    return subprocess.check_output(["env"], text=True)


@pytest.mark.tries("a secret in the environment of what a tool starts")
def test_subprocesses_of_a_served_tool_do_not_inherit_quiesce_secrets(monkeypatch, tried):
    with_secrets(monkeypatch)
    seen = list[Any]()

    async def serves(server: uvicorn.Server, sockets: Any) -> None:
        seen.extend((seen_by_a_child(), dict(os.environ), load_key(None)))

    monkeypatch.setattr(uvicorn.Server, "serve", serves)
    serve(nothing, "127.0.0.1")
    child, ours, key = seen
    assert SECRET not in child
    assert not ours.keys() & set(OURS)
    assert key == SECRET.encode()  # A store created in this process still gets the signing key.
    assert {os.environ[name] for name in OURS} == {SECRET}  # They are restored for the next server.
    tried()


def test_serving_in_a_thread_leaves_the_environment_unchanged(monkeypatch):
    """The trainer may serve in a thread while it creates its other servers and stores."""
    with_secrets(monkeypatch)
    seen = list[str]()

    async def serves(server: uvicorn.Server, sockets: Any) -> None:
        seen.append(seen_by_a_child())

    monkeypatch.setattr(uvicorn.Server, "serve", serves)
    thread = threading.Thread(target=serve, args=(nothing, "127.0.0.1"))
    thread.start()
    thread.join()
    assert seen[0].count(SECRET) == len(OURS)


@pytest.mark.tries("a secret in the environment of what a tool starts")
def test_subprocesses_of_a_stock_nemo_server_do_not_inherit_quiesce_secrets(
    monkeypatch, tmp_path, tried
):
    """This holds during the server's own setup too. Every wrapper in the process can read them."""
    with_secrets(monkeypatch)
    monkeypatch.setenv("QUIESCE_ROOT", str(tmp_path))
    package = ModuleType("nemo_gym")
    package.server_utils = ModuleType("nemo_gym.server_utils")  # type: ignore[attr-defined]
    package.server_utils.uvicorn = uvicorn  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "nemo_gym", package)
    monkeypatch.setitem(sys.modules, "nemo_gym.server_utils", package.server_utils)

    class Stock:
        @classmethod
        def run_webserver(cls) -> tuple[str, list[NemoSettings]]:
            return seen_by_a_child(), [NemoSettings.read(), NemoSettings.read()]

    child, settings = checkpointed_nemo_server(Stock, sessions=()).run_webserver()
    assert SECRET not in child
    assert settings == [NemoSettings(tmp_path, SECRET, SECRET, None)] * 2
    assert environment()["QUIESCE_TOKEN"] == SECRET
    tried()


# -- what is printed -------------------------------------------------------------------------------

SAID = re.compile("(^|_)(token|key|secret|password|authorization|credentials?|url)$")
NO_SECRETS = {
    "settings.BatchSettings.openai_base_url",  # This is "keep" or "replace".
    "settings.BatchSettings.reward_key", "agents.CommandAgent.reward_key",
    "agents.TerminalAgent.reward_key",  # These name a reward.
    "audit.Finish.token", "events.Effect.token", "frozenlake.LakeState.token",
    "frozenlake.LakeSession.token",  # These identify a tool's last effect.
    "ledger.LedgerEntry.row_key", "records.RowRecord.key", "records.TypedRecord.key",
    "sink._OmittedPrefix.key", "sink._Head.key",
    "wire.Continuation.capture_key", "sink._Captured.key",  # These are row keys.
    "packed_rows.WitnessRow.key", "packed_rows._Copy.key", "packed_rows._Copy.parent_key",
    "packed_rows._Put.base_key",  # These are row keys in TransferQueue.
    "api.ModelApi.reply_key",  # This names a field in a reply.
    "saved.LoggedCommand.key",  # This identifies a command in its log.
    "scheduler.PendingEvent.key",  # This is the key of an event.
    "json_reader._Reader.key", "task_file.TaskFile.tasks_key",  # These name the list of tasks.
}  # fmt: skip


def fields_like_secrets() -> Iterator[tuple[str, Any]]:
    """Yield the fields named like secrets in all attrs classes and dataclasses of the package."""
    importlib.import_module("aiohttp")  # After any rollout, this imports its patches in turn.
    for found in pkgutil.walk_packages(quiesce.__path__, "quiesce."):
        try:
            module = importlib.import_module(found.name)
        except ModuleNotFoundError:
            continue  # The module needs a package that is not installed.
        for kind in vars(module).values():
            if not inspect.isclass(kind) or kind.__module__ != found.name:
                continue
            fields: Any = ()
            if attrs.has(kind):
                fields = attrs.fields(kind)
            elif dataclasses.is_dataclass(kind):
                fields = dataclasses.fields(kind)
            for field in fields:
                name = f"{found.name.rpartition('.')[2]}.{kind.__name__}.{field.name}"
                if SAID.search(field.name) and name not in NO_SECRETS:
                    yield name, field


def test_reprs_do_not_contain_secrets():
    """A field that is named like a secret must be hidden in the repr or listed in `NO_SECRETS`."""
    fields = dict(fields_like_secrets())
    assert {"wrapping.NemoSettings.token", "client.GymServer.url"} <= set(fields)
    for name, field in fields.items():
        shown = field.repr(f"http://me:{SECRET}@host") if callable(field.repr) else ""
        assert field.repr is not True, f"{name} is in the repr of its class"
        assert SECRET not in shown, name
    settings = NemoSettings(Path("root"), SECRET, SECRET, f"http://{SECRET}@host")
    assert "http://***@host" in repr(settings)
    assert SECRET not in repr(settings)
