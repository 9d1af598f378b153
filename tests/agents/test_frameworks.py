"""The agents in examples/agents, built on third-party frameworks, run unmodified and are cut at
every turn. Run these tests with `make test-agents`, which provides the frameworks."""

from __future__ import annotations

import gc
import importlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from quiesce.demo.processes import free_ports
from quiesce.participants.gym.protocol.wire import CAPABILITIES
from quiesce.testing import LoopReport, ToolCall, check_loop
from tests import loop_table

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.filterwarnings("ignore"),  # Ignore the frameworks' own warnings.
]

EXAMPLES = Path(__file__).parents[2] / "examples" / "agents"
TASK = {"question": "Buy eggs and tea."}
MODEL = [
    ToolCall("buy", item="egg", count=2),
    [ToolCall("buy", item="egg", count=1), ToolCall("buy", item="tea", count=1)],
    "3 eggs, 1 tea",
]
EXAMPLE_LOOPS = {
    "openai_sdk": ("chat", "chat_streamed", "responses", "responses_streamed"),
    "openai_agents": ("responses", "chat", "streamed"),
    "langgraph_react": ("react", "streamed"),
    "pydantic_agent": ("run", "streamed"),
    "verifiers_env": ("rollout",),
}
SHAPES = {  # The loops in tests/agents/shapes.py, by framework.
    "openai": ("retries", "time_out", "questions_at_once", "blocking_client_in_a_thread"),
    "openai-agents": (
        "handoff",
        "agents_as_tools",
        "blocking_tools_and_tracing",
        "session_in_sqlite",
        "blocking_runner_in_a_thread",
    ),
    "langgraph": ("nodes_at_once", "blocking_graph_in_a_thread", "blocking_tools_and_a_saver"),
    "pydantic-ai": (
        "blocking_tool_and_structured_output",
        "tool_that_asks_again",
        "blocking_run_in_a_thread",
    ),
}


def pairs(names: dict[str, tuple[str, ...]]) -> list[Any]:
    """Return test parameters, grouped so that tests with the same imports share an xdist worker."""
    return [
        pytest.param(key, name, marks=pytest.mark.xdist_group("shapes" if names is SHAPES else key))
        for key, several in names.items()
        for name in several
    ]


@pytest.fixture(autouse=True)
def as_a_program(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let the examples import each other by name, like scripts in one folder. Afterwards, collect
    the objects that frameworks leave open, so that they cannot disturb a later test."""
    monkeypatch.syspath_prepend(EXAMPLES)
    yield
    gc.collect()


def cut(name: str, loop: Any, model: Any = MODEL, **options: Any) -> LoopReport:
    shop = importlib.import_module("shop").shop
    report = check_loop(loop, TASK, model=model, servers=[shop], **options)
    assert report.rows_without_tokens == 0
    return loop_table.add(report, name)


@pytest.mark.parametrize(("module", "name"), pairs(EXAMPLE_LOOPS))
def test_example_loop_continues_at_every_turn(module: str, name: str) -> None:
    report = cut(f"{module}.{name}", getattr(importlib.import_module(module), name))
    assert len(report.cuts) == len(MODEL)


@pytest.mark.parametrize(("framework", "name"), pairs(SHAPES))
def test_other_framework_patterns_continue_after_a_cut(framework: str, name: str) -> None:
    loop = getattr(importlib.import_module("tests.agents.shapes"), name)
    report = cut(f"{framework}: {name.replace('_', ' ')}", loop, loop.model, **loop.options)
    assert len(report.cuts) >= 2


@pytest.mark.parametrize("name", ["shop", "openai_sdk:chat"])
def test_serve_script_starts_an_example_as_a_server(name: str, tmp_path: Path) -> None:
    [port] = free_ports(1)
    command = [sys.executable, str(EXAMPLES / "serve.py"), name, str(port), str(tmp_path)]
    urls = [] if name == "shop" else ["http://127.0.0.1:1", "http://127.0.0.1:2"]
    environment = os.environ | {"QUIESCE_TOKEN": "secret"}
    with subprocess.Popen([*command, *urls], env=environment) as server:
        try:
            found = capabilities(server, port)
        finally:
            server.terminate()
    assert (found["kind"], found["mode"]) == ("resource" if name == "shop" else "agent", "export")


def capabilities(server: subprocess.Popen[bytes], port: int) -> dict[str, Any]:
    """Wait until the server listens, and return its capabilities."""
    url, secret = f"http://127.0.0.1:{port}{CAPABILITIES}", {"authorization": "Bearer secret"}
    while server.poll() is None:
        try:
            found: dict[str, Any] = httpx.get(url, headers=secret).raise_for_status().json()
        except httpx.TransportError:
            time.sleep(0.1)
        else:
            return found
    raise AssertionError("it ended")


def test_every_example_is_covered() -> None:
    programs = {path.stem for path in EXAMPLES.glob("*.py")} - {"shop", "serve"}
    assert programs == EXAMPLE_LOOPS.keys()
