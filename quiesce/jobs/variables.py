"""Handles the environment variables in which a worker differs from the user's own process."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, MutableMapping, Sequence

import httpx
from attrs import field, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.jobs.request_hooks import add_hook, is_below

log = logger("quiesce.job")

DEFAULT_KEY = "OPENAI_API_KEY"
NO_KEY = "unused"  # a placeholder, because clients refuse to start without a key

_left_behind = set[str]()


@frozen
class ModelAccess:
    """Lets `OpenAI()` call the model, although no variable that it reads has the model's key (W74).

    Attributes:
        urls: The model's base URLs.
        key: The model's key, if that is not simply the value of OPENAI_API_KEY.
    """

    urls: Sequence[httpx.URL] = field(repr=False)
    key: str | None = field(repr=False)

    def install(self) -> None:
        """Set up this process, before it imports the user's code."""
        os.environ[DEFAULT_KEY] = os.environ.get(DEFAULT_KEY, "").strip() or NO_KEY
        if os.environ[DEFAULT_KEY] == NO_KEY:
            os.environ.__class__ = _Variables
        if self.key is not None:
            add_hook(self._use_key)

    def _use_key(self, url: str, headers: MutableMapping[str, str], _has_proxy: object) -> None:
        """Give a request to the model its key, in place of one that came from OPENAI_API_KEY."""
        defaults = NO_KEY, os.environ.get(DEFAULT_KEY, NO_KEY)
        for name, prefix in (("Authorization", "Bearer "), ("X-api-key", ""), ("Api-key", "")):
            if headers.get(name) in [prefix + key for key in defaults] and is_below(url, self.urls):
                headers[name] = f"{prefix}{self.key}"


def warn_when_read(names: Iterable[str]) -> None:
    """Warn if the user's code reads one of the trainer's variables that is unset here (C10)."""
    _left_behind.update(set(names) - set(os.environ))
    if _left_behind:
        os.environ.__class__ = _Variables


class _Variables(os._Environ):  # type: ignore[type-arg]
    """An `os.environ` whose placeholder key gives way to a real one, and that notices omissions."""

    def __getitem__(self, name: str) -> str:
        try:
            value: str = super().__getitem__(name)
        except KeyError:
            if name in _left_behind and _reading_library() is None:
                _left_behind.discard(name)
                log.warning(
                    "Your code reads the variable %s, which the trainer has and this node lacks. "
                    "Set it on the nodes, or in `env_vars` of Ray's runtime_env.",
                    name,
                )
            raise
        return value

    def __contains__(self, name: object) -> bool:
        # Loaders of .env files skip a variable that is set, but some clients need to find it.
        if self._is_placeholder(name):
            return _reading_library() not in (None, "dotenv", "decouple", "environs")
        return super().__contains__(name)

    def setdefault(self, key: str, value: str) -> str:  # type: ignore[override]
        if self._is_placeholder(key):
            self[key] = value
        return str(super().setdefault(key, value))

    def _is_placeholder(self, name: object) -> bool:
        return name == DEFAULT_KEY and self.get(DEFAULT_KEY) == NO_KEY


def _reading_library() -> str | None:
    """Return the library that is reading a variable, or None if the user's own code is."""
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__") in (__name__, "os", "collections.abc"):
        frame = frame.f_back
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_installed = "-packages/" in frame.f_code.co_filename or package == "quiesce"
    return package if is_installed or package in sys.stdlib_module_names else None
