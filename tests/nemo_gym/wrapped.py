"""A pytest plugin that makes NeMo Gym's own tests use checkpointed server classes.

    pytest -p tests.nemo_gym.wrapped <folders of the package's servers>

Requests to servers that keep sessions get rollout headers, so that they take the same path as an
agent's calls. The test session fails if no server was wrapped.
"""

from __future__ import annotations

import inspect
import itertools
import os
import tempfile
from typing import Any
from unittest.mock import AsyncMock

import tests.nemo_gym.without_httpx2  # isort: skip  # noqa: F401
import pytest
from nemo_gym.base_resources_server import BaseResourcesServer
from nemo_gym.server_utils import SimpleServer
from starlette.testclient import TestClient

from quiesce.integrations.nemo_gym import checkpointed_nemo_server
from quiesce.integrations.nemo_gym.wrapping import CAPTURE, ROOT, TOKEN
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.server import PolicyServer

served: list[str] = []
_numbers = itertools.count(1)


def pytest_configure() -> None:
    os.environ |= {ROOT: tempfile.mkdtemp(prefix="quiesce-gym-tests-"), TOKEN: "secret"}
    os.environ[CAPTURE] = "http://127.0.0.1:9"  # These tests capture no tokens.
    PolicyServer.aclose = AsyncMock()  # type: ignore[method-assign]  # Tests start one app twice.


def pytest_collection_modifyitems(items: list[Any]) -> None:
    for module in {item.module for item in items}:
        for name, found in list(vars(module).items()):
            if _is_server(found):
                setattr(module, name, _wrapped(found))


def _is_server(found: Any) -> bool:
    concrete = inspect.isclass(found) and not inspect.isabstract(found)
    return concrete and issubclass(found, SimpleServer) and "checkpointed" not in vars(found)


def _wrapped(stock: Any) -> Any:
    made = checkpointed_nemo_server(stock, sessions="replay")
    setup = made.setup_webserver

    def setup_webserver(self: Any) -> Any:
        self.config.name = self.config.name or "unnamed"  # Under NeMo Gym, every server has a name.
        app = setup(self)
        served.append(stock.__name__)
        app.state.keeps_sessions = isinstance(self, BaseResourcesServer)
        return app

    made.setup_webserver = setup_webserver
    return made


_send = TestClient.request


def _request(self: Any, method: str, url: Any, **options: Any) -> Any:
    if method == "POST" and getattr(getattr(self.app, "state", None), "keeps_sessions", False):
        marks = {wire.ROLLOUT: f"t{id(self)}", wire.RUN: "1.0", wire.LINEAGE: "0"}
        marks[wire.REQUEST] = str(next(_numbers))
        options["headers"] = {**(options.get("headers") or {}), **marks}
    return _send(self, method, url, **options)


TestClient.request = _request  # type: ignore[method-assign]
# Without a token, only local callers may start rollouts. The first default is the test client's
# base URL, and the last is its own address.
_here = ("http://127.0.0.1", *TestClient.__init__.__defaults__[1:-1], ("127.0.0.1", 50000))  # type: ignore[index]
TestClient.__init__.__defaults__ = _here


def pytest_terminal_summary(terminalreporter: Any) -> None:
    names = ", ".join(sorted(set(served)))
    terminalreporter.write_line(f"{len(served)} checkpointed servers were tested: {names}")


def pytest_sessionfinish(session: pytest.Session) -> None:
    if not served and session.exitstatus == pytest.ExitCode.OK:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
