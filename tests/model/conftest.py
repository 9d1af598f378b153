"""When a model test hangs, print where it is stuck and end the test run.

pytest-timeout normally raises one exception in the test, which does not end these tests. Hypothesis
treats it as a failure and reruns the hanging example without a timer, and an asyncio task may store
it as its result. So a timer thread prints the stacks and ends the process instead.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
import pytest_timeout

from quiesce.checks.virtual_time import VirtualTimeLoop

HERE = Path(__file__).parent
LIMIT_S = 420.0  # Hypothesis may shrink a failing example for up to 300 s, which is not a hang.


@pytest.fixture
def anyio_backend() -> tuple[str, dict[str, Any]]:
    """Tests that are coroutines run on virtual time here."""
    return "asyncio", {"loop_factory": VirtualTimeLoop}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    limit_s = float(config.getoption("timeout") or LIMIT_S)
    for item in items:
        if item.path.parent == HERE:
            item.add_marker(pytest.mark.timeout(limit_s))


def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> bool | None:
    """Use pytest-timeout's thread method, but first print what every task is waiting for.

    Returns None for a test outside this folder, so that pytest-timeout sets its timer as usual.
    """
    if item.path.parent != HERE:
        return None

    def end() -> None:
        print(tasks(), file=sys.stderr)
        pytest_timeout.timeout_timer(item, settings)

    timer = threading.Timer(settings.timeout, end)
    timer.daemon = True
    item.cancel_timeout = timer.cancel  # type: ignore[attr-defined]
    timer.start()
    return True


def tasks() -> str:
    """Describe every unfinished task of every loop, with its coroutines from the outermost in."""
    found = [task for task in gc.get_objects() if issubclass(type(task), asyncio.Task)]
    unfinished = [f"{task.get_name()}: {_where(task)}" for task in found if not task.done()]
    return "\n".join(["asyncio tasks that have not ended:", *unfinished])


def _where(task: asyncio.Task[Any]) -> str:
    places = []
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        code = frame.f_code
        places.append(f"{code.co_qualname} ({Path(code.co_filename).name}:{frame.f_lineno})")
        coroutine = coroutine.cr_await
    return " > ".join(places) or repr(coroutine)
