"""Handles the environment variables in which a worker differs from the user's own process."""

from __future__ import annotations

import functools
import multiprocessing.process
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from contextvars import Context
from typing import TYPE_CHECKING, Any

import httpx
from attrs import field, frozen

from quiesce.jobs.workers.hosted_api import NO_KEY
from quiesce.jobs.workers.request_hooks import Hook, add_hook, call_before, is_below
from quiesce.jobs.workers.users_keys import DEFAULT_KEY, dotenv_values, warn_once
from quiesce.replay.patches.replacing import replace
from quiesce.servers.http.asgi import LOOPBACK
from quiesce.util.logs import logger

if TYPE_CHECKING:
    from quiesce.jobs.workers.key_gateway import KeyGateway

log = logger("quiesce.job")

BASE_URL = "OPENAI_BASE_URL"
OPENAI_URL = "https://api.openai.com/v1"

_NO_PROXY = ("no_proxy", "NO_PROXY")

_left_behind = set[str]()


@frozen(eq=False)
class ModelAccess:
    """Lets `OpenAI()` call the model, although no variable that it reads has the model's key.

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
            replace((subprocess.Popen, "__init__", self._popen), mark="uses_gateway")
            call_before(os, "system", self._export)
            call_before(multiprocessing.process.BaseProcess, "start", self._export)

    def _use_key(self, url: str, headers: MutableMapping[str, str], _has_proxy: object) -> None:
        """Give a request to the model its key, in place of one that came from OPENAI_API_KEY."""
        defaults = NO_KEY, os.environ.get(DEFAULT_KEY, NO_KEY)
        for name, prefix in (("Authorization", "Bearer "), ("X-api-key", ""), ("Api-key", "")):
            if headers.get(name) in [prefix + key for key in defaults] and is_below(url, self.urls):
                headers[name] = f"{prefix}{self.key}"
            elif headers.get(name) == prefix + NO_KEY:
                warn_once(
                    "A call to another URL than --model has no API key, because the key of "
                    f"--api-key-env is only for the model. If it needs one, set {DEFAULT_KEY}."
                )

    def _for_child(self, variables: Mapping[str, str]) -> Mapping[str, str]:
        """Return a new process's variables. Its requests pass no hook, so it calls a gateway."""
        key = variables.get(DEFAULT_KEY)
        url = variables.get(BASE_URL, "")
        is_default = key is not None and key in (NO_KEY, os.environ.get(DEFAULT_KEY))
        bases = tuple(httpx.URL(openai_url(str(base))) for base in self.urls)
        if key == self.key or not (is_default and is_below(f"{url}/", bases)):
            return variables
        # In a context of its own, the gateway is no part of the rollout that happens to start it.
        changes = {BASE_URL: Context().run(_gateway, bases, self._use_key).url_for(url)}
        if any(name.lower() in ("http_proxy", "all_proxy") for name in variables):
            exempt = variables.get("no_proxy") or variables.get("NO_PROXY")
            if exempt != "*":
                changes |= dict.fromkeys(_NO_PROXY, f"{exempt},{LOOPBACK}" if exempt else LOOPBACK)
        return {**variables, **changes}

    def _export(self, *_: Any, **__: Any) -> None:
        """Set the variables that a new process inherits, without a change to `os.environ`."""
        variables = self._for_child(os.environ)
        for name in variables.keys() & {BASE_URL, *_NO_PROXY}:
            os.putenv(name, variables[name])

    def _popen(self, real: Any) -> Any:
        def init(*arguments: Any, **options: Any) -> None:
            if options.get("env") is None:
                self._export()
            elif options["env"] is not os.environb:
                options["env"] = self._for_child(options["env"])
            real(*arguments, **options)

        return init


@functools.cache
def _gateway(bases: tuple[httpx.URL, ...], add_key: Hook) -> KeyGateway:
    from quiesce.jobs.workers.key_gateway import KeyGateway

    return KeyGateway(bases, add_key)


@frozen
class DefaultClient:
    """Sends the calls of an `OpenAI()` without any key or base URL to a job's model.

    No variable is set, because a client with a key of its own may be a judge at OpenAI. Only the
    openai package sees a placeholder key, and only requests that have it are redirected.
    """

    urls: Sequence[httpx.URL] = field(repr=False)

    def install(self) -> None:
        """Set up this process, before it imports the user's code."""
        _Variables.default_client = self
        os.environ.__class__ = _Variables

    def on_read(self, name: str, variables: Mapping[str, str]) -> str | None:
        """Note that the openai package reads a variable. Return its value, if that is ours."""
        url = variables.get(BASE_URL)
        if name == DEFAULT_KEY and not (url or variables.get(DEFAULT_KEY)):
            _redirect_placeholder(self.urls[0])
            return NO_KEY
        is_elsewhere = not is_below(f"{url}/", self.urls) if url else variables.get(DEFAULT_KEY)
        if name == BASE_URL and is_elsewhere:
            warn_once(
                f"An OpenAI client without a base_url calls {url or OPENAI_URL}, because "
                f"{BASE_URL if url else DEFAULT_KEY} is set, so its calls are not trained on. If "
                f"it is the policy's client, pass base_url={str(self.urls[0])!r}."
            )
        return None


@functools.cache
def _redirect_placeholder(model: httpx.URL) -> None:
    def redirect(_client: Any, request: Any) -> None:
        url = str(request.url)
        has_placeholder = request.headers.get("Authorization") == f"Bearer {NO_KEY}"
        if has_placeholder and url.startswith(f"{OPENAI_URL}/"):
            request.url = type(request.url)(f"{model}{url.removeprefix(OPENAI_URL)}")
            request.headers["Host"] = model.netloc.decode()

    for library in filter(None, map(sys.modules.get, ("httpx", "httpx2"))):
        call_before(library.Client, "_send_single_request", redirect)
        call_before(library.AsyncClient, "_send_single_request", redirect)


def openai_url(model: str) -> str:
    """Return a model's URL, with `/v1` appended if it has no path."""
    url = model.rstrip("/")
    return url if url.count("/") > 2 else f"{url}/v1"


def warn_when_read(names: Iterable[str]) -> None:
    """Warn if the user's code reads one of the trainer's variables that is unset here."""
    _left_behind.update(set(names) - set(os.environ))
    if _left_behind:
        os.environ.__class__ = _Variables


class _Variables(os._Environ):  # type: ignore[type-arg]
    """An `os.environ` whose placeholder key gives way to a real one, and that notices omissions."""

    default_client: DefaultClient | None = None

    def __getitem__(self, name: str) -> str:
        client = self.default_client
        if client and name in (DEFAULT_KEY, BASE_URL) and _reading_library() == "openai":
            real = {os.fsdecode(key): os.fsdecode(value) for key, value in os.environb.items()}
            if (given := client.on_read(name, real)) is not None:
                return given
        try:
            value: str = super().__getitem__(name)
        except KeyError:
            if name in _left_behind and _reading_library() is None:
                _left_behind.discard(name)
                Context().run(
                    log.warning,
                    "Your code reads the variable %s, which the driver has and this node lacks. "
                    "Set it on the nodes, or in `env_vars` of Ray's runtime_env.",
                    name,
                )
            raise
        return value

    def __contains__(self, name: object) -> bool:
        # Loaders of .env files skip a variable that is set, but other code needs to find it.
        if self._is_placeholder(name):
            if (library := _reading_library()) is None:
                return DEFAULT_KEY not in dotenv_values()
            return library not in ("dotenv", "decouple", "environs")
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
