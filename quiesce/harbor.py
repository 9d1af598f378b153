"""Harbor's tasks for a `Job`, and environments that let Harbor resume unfinished trials.

`tasks` and `checked_tasks` need no Harbor. `terminus_2` does, and so do the values for
`harbor run -e`, which are `quiesce.harbor:ContainerEnvironment` and
`quiesce.harbor:GvisorEnvironment`.

See docs/reference/harbor-tasks.md.
"""

from __future__ import annotations

import importlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from quiesce.sandboxes.terminal.harbor_tasks import tasks
from quiesce.sandboxes.terminal.task_check import checked_tasks

__all__ = ["checked_tasks", "tasks", "terminus_2"]


def terminus_2(model_name: str, **options: Any) -> Callable[..., Awaitable[None]]:
    """Return Harbor's stock Terminus-2 as the function of a `TerminalAgent`.

    Args:
        model_name: The model as LiteLLM names it, such as "openai/my-model".
        **options: Options of Terminus-2. `api_base` must be the job's model URL.
    """
    return partial(_needs_harbor("terminus").run_terminus, {"model_name": model_name, **options})


def _needs_harbor(module: str) -> Any:
    try:
        return importlib.import_module(f"quiesce.integrations.harbor.{module}")
    except ModuleNotFoundError as error:
        advice = "Install it with: pip install 'harbor==0.26.*' 'quiesce[server]'"
        raise ModuleNotFoundError(
            f"quiesce.harbor needs {error.name}. {advice}", name=error.name
        ) from error


def __getattr__(name: str) -> object:
    if name in ("ContainerEnvironment", "DockerEnvironment", "GvisorEnvironment"):
        return getattr(_needs_harbor("trials"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
