"""Tells the user's code from that of Python, quiesce and installed libraries."""

from __future__ import annotations

import sys
from functools import partial
from types import FrameType

OWN_PACKAGE = __name__.partition(".")[0]
_AGENT_PACKAGES = set[str]()


def package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def count_as_users(agent: object) -> None:
    """Take the package that defines an agent for the user's code, even if it is installed."""
    function = agent.func if isinstance(agent, partial) else agent
    _AGENT_PACKAGES.add(str(getattr(function, "__module__", "")).partition(".")[0])


def is_users(frame: FrameType) -> bool:
    package = package_of(frame)
    if package == OWN_PACKAGE or (package in sys.stdlib_module_names and package != "__main__"):
        return False
    return package in _AGENT_PACKAGES or "-packages/" not in str(frame.f_globals.get("__file__"))
