"""Lets a `Job` play verl's rollouts. Add these settings to verl's own `main_ppo`.

    +actor_rollout_ref.rollout.agent.agent_loop_manager_class=quiesce.verl.JobManager
    +quiesce.agent=my_module:my_agent

Only `JobManager` imports verl. See docs/reference/verl.md.
"""

from __future__ import annotations

import importlib

__all__ = ["MODEL_URL"]

MODEL_URL = "http://policy/v1"
"""The base URL at which an agent reaches verl's rollout servers, whatever their ports are."""


def __getattr__(name: str) -> object:
    if name != "JobManager":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return importlib.import_module("quiesce.integrations.verl.manager").JobManager
    except ModuleNotFoundError as error:
        advice = "Install it with: pip install 'verl==0.10.0' 'quiesce[server]'"
        raise ModuleNotFoundError(
            f"quiesce.verl needs {error.name}. {advice}", name=error.name
        ) from error
