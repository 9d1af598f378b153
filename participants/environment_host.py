"""Connects `checkpointed` to the agent servers, which are in a layer above it."""

from __future__ import annotations

import functools
import importlib
from contextvars import Context
from typing import Any

_module_name = ""


def register(module_name: str) -> None:
    """Name the module that records checkpointed calls here. It is imported at the first one."""
    global _module_name  # noqa: PLW0603
    _module_name = module_name


def find() -> Any:
    """Return that module, or None if this process has no agent server."""
    return _imported(_module_name) if _module_name else None


@functools.cache
def _imported(module_name: str) -> Any:
    return Context().run(importlib.import_module, module_name)  # It is no rollout's work.
