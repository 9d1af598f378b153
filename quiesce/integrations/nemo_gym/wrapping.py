"""Subclasses a stock NeMo Gym server class, to wrap its unmodified app in a quiesce server."""

from __future__ import annotations

import functools
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, get_args

import httpx
from attrs import field, frozen

from quiesce.integrations.nemo_gym.inventory import (
    DICTIONARIES,
    RESTART_ONLY,
    Sessions,
    StateInventory,
    sessions_of,
)
from quiesce.integrations.nemo_gym.sessions import (
    Dictionaries,
    StockSessions,
    expecting_no_state,
    keep_cookies_valid,
    report_sessions,
)
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.client.urls import base_url
from quiesce.replay.steps import context_outside_runs
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.http.admission import SameOrigin
from quiesce.servers.http.asgi import App, is_loopback
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.policy.sink import HttpSink
from quiesce.servers.resource.options import SessionCodec
from quiesce.servers.resource.server import ResourceServer
from quiesce.util.logs import logger
from quiesce.util.secrets import (
    RUN_TOKEN,
    TOKEN,
    bearer,
    environment,
    hidden_from_children,
    redacted_url,
)

log = logger("quiesce.gym.nemo")

MODELS = "responses_api_models"

ROOT, CAPTURE = "QUIESCE_ROOT", "QUIESCE_CAPTURE"

PARKING_LOOP = "quiesce.replay.event_loop:RunAwareLoop"

# -- addresses in NeMo Gym's configuration ---------------------------------------------------------


def _addresses(server: Any) -> dict[str, str]:
    """Return the URL of every server that this one may call, including itself, by name."""
    config, policy = server.config, _policy_name(server)
    found = {
        name: _url(settings["host"], settings["port"]) for name, _, settings in _servers(server)
    }
    # Tests may have no global configuration. Loops then reach the model by its name.
    by_name = "http://" + re.sub(r"[^\w.-]", "-", policy)
    return {policy: by_name} | found | {config.name: _url(config.host, config.port)}


def _url(host: str, port: int) -> str:
    """Return a server's URL. An empty host means all interfaces, so loopback reaches it."""
    return f"http://{host or '127.0.0.1'}:{port}"


def _policy_name(server: Any) -> str:
    """Return the name of the agent's model server, or of the first one if it names none."""
    named = getattr(getattr(server.config, "model_server", None), "name", None)
    models = (name for name, kind, _ in _servers(server) if kind == MODELS)
    return str(named or next(models, "policy_model"))


def _servers(server: Any) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield each server's name, kind and settings.

    The configuration has the form `<name>.<kind>.<folder>.{entrypoint, host, port, ...}`.
    """
    config = getattr(server.server_client, "global_config_dict", None)
    for name, kinds in config.items() if isinstance(config, Mapping) else ():
        for kind, folders in kinds.items() if isinstance(kinds, Mapping) else ():
            for settings in folders.values() if isinstance(folders, Mapping) else ():
                if isinstance(settings, Mapping) and settings.get("port") is not None:
                    yield str(name), str(kind), settings


# -- settings --------------------------------------------------------------------------------------


@frozen
class NemoSettings:
    """The settings that all wrapped NeMo Gym servers of a job share, from environment variables.

    Command lines show up in process lists, and NeMo Gym's own configuration is readable by anyone.

    Attributes:
        root: The snapshot root, as this server sees it.
        token: The bearer token of the control routes.
        run_token: The bearer token of POST /run. If None, only local processes may start rollouts.
        capture: The URL of the trainer's `quiesce.gym.receiving`, for model servers.
    """

    root: Path
    token: str = field(repr=False)
    run_token: str | None = field(repr=False)
    capture: str | None = field(repr=lambda url: repr(url and redacted_url(url)))

    @classmethod
    def read(cls) -> NemoSettings:
        """Read the settings. Raises ValueError, naming a variable that is missing or invalid."""
        variables = environment()
        if missing := [name for name in (ROOT, TOKEN) if not variables.get(name)]:
            raise ValueError(
                f"This server needs {' and '.join(missing)} in its environment. {ROOT} is the "
                f"folder of snapshots, and {TOKEN} is the token of the trainer's GymCoordinator."
            )
        run_token, capture = (variables.get(name) or None for name in (RUN_TOKEN, CAPTURE))
        for name in (TOKEN, RUN_TOKEN):
            bearer(variables.get(name) or None, name)
        if capture is not None:
            base_url(capture, CAPTURE)
        return cls(Path(variables[ROOT]), variables[TOKEN], run_token, capture)


# -- wrapping --------------------------------------------------------------------------------------


def checkpointed_nemo_server[S](
    stock: type[S],
    *,
    sessions: Sessions | Iterable[str] | None = None,
    codec: Callable[[Any], SessionCodec] | None = None,
    sink: CaptureSink | None = None,
    names: Iterable[str] = (),
    record_requests: bool = True,
) -> type[S]:
    """Return a subclass of a NeMo Gym server class whose servers take part in snapshots.

    The subclass keeps the name of `stock`, because session cookies contain it. The snapshot root
    and the tokens come from environment variables. For an environment in the trainer's own process,
    use `quiesce.local.checkpointed` instead.

    Args:
        stock: The NeMo Gym server class.
        sessions: How a resources server's sessions are saved. "replay" saves their requests, for a
            server whose responses depend only on those. "dictionaries" saves all of its
            dictionaries that are keyed by session id. A tuple names the dictionaries to save, and
            `()` declares that it keeps nothing between calls. The default is the known setting for
            NeMo Gym's own servers, and "restart_only" for others.
        codec: Replaces `sessions`. `codec(server)` returns a `SessionCodec`, which is given session
            ids instead of rollout ids.
        sink: Where a model server puts token-capture rows, instead of the address in the
            environment.
        names: The host names of proxies or web pages that may use the server, as for `serve`.
        record_requests: Whether an agent records its task and request bodies, so that rollouts
            can be read, replayed and forked.

    Raises:
        TypeError: `stock` is not a class.
    """
    session_mode = sessions_of(stock) if sessions is None else _checked(sessions)
    wrap = functools.partial(
        _wrapper_app, session_mode=session_mode, codec=codec, sink=sink, records=record_requests
    )

    def setup_webserver(self: Any) -> Any:
        """Build the stock FastAPI app, and wrap it in a quiesce server."""

        def front(inner: App) -> App:
            """Wrap the stock app in a quiesce server and a same-origin check."""
            loopback = is_loopback(str(self.config.host))
            return SameOrigin(wrap(self, inner, app), names, loopback=loopback)

        app = stock.setup_webserver(self)  # type: ignore[attr-defined]
        _wrap_outermost(app, front)
        return app

    def run_webserver(cls: Any) -> Any:
        """Run the stock server with quiesce's event loop and limits on request heads.

        The loop is based on asyncio's own, because the timers of another could not be replayed. The
        tokens are hidden from the server's setup and its child processes, but not from
        `NemoSettings`.
        """
        from nemo_gym.server_utils import uvicorn

        real = uvicorn.run

        def run(*args: Any, http: Any = None, **options: Any) -> Any:
            """Call `uvicorn.run` with quiesce's event loop and HTTP protocol."""
            return real(*args, **options | {"loop": PARKING_LOOP, "http": _with_limits(http)})

        uvicorn.run = run
        try:
            with hidden_from_children():
                return stock.run_webserver.__func__(cls)  # type: ignore[attr-defined]
        finally:
            uvicorn.run = real

    own = {"setup_webserver": setup_webserver, "run_webserver": classmethod(run_webserver)}
    copied = {"__module__": stock.__module__, "__doc__": stock.__doc__}
    metaclass: Any = type(stock)
    subclass: type[S] = metaclass(stock.__name__, (stock,), own | copied)
    return subclass


def _checked(sessions: Iterable[str]) -> str | tuple[str, ...]:
    """Return `sessions` as a known mode or a tuple of names, or raise ValueError."""
    if not isinstance(sessions, str):
        return tuple(sessions)
    if sessions not in (*get_args(Sessions), "stateless"):  # ResourceServer's name for ()
        raise ValueError(
            f"sessions={sessions!r} is not one of {', '.join(get_args(Sessions))}. For an "
            f"attribute of that name, write sessions=({sessions!r},)"
        )
    return sessions


def _with_limits(protocol: Any) -> Any:
    """Return quiesce's HTTP protocol, around NeMo Gym 0.7's own for TCP keepalive."""
    from quiesce.servers.http.header_limits import LimitedProtocol

    if not isinstance(protocol, functools.partial):
        return LimitedProtocol
    return functools.partial(LimitedProtocol, inner=protocol)


def _wrap_outermost(app: Any, front: Callable[[App], App]) -> None:
    """Wrap a FastAPI app outside all of its middleware, including any that is added later.

    `front` is called at once, so that an error in it stops the server from starting.
    """
    build = app.build_middleware_stack
    stack: list[App] = []

    async def stock(scope: Any, receive: Any, send: Any) -> None:
        """Call the app's own middleware stack, which is built later."""
        await stack[0](scope, receive, send)

    around = front(stock)

    def built() -> App:
        """Build the app's own middleware stack, and return the wrapper around it."""
        keep_cookies_valid(app)
        stack[:] = [build()]
        return around

    app.build_middleware_stack = built


def _wrapper_app(
    server: Any,
    app: App,
    fastapi: Any,
    *,
    session_mode: Any,
    codec: Any,
    sink: CaptureSink | None,
    records: bool,
) -> App:
    """Wrap a NeMo Gym server's app in quiesce's agent, policy or resource server, by kind.

    `fastapi` is the FastAPI app that `app` belongs to. The keyword arguments come from
    `checkpointed_nemo_server`: `session_mode` is `sessions`, and `records` is `record_requests`.
    """
    if workers := (server.config.num_workers or 1) - 1:
        raise ValueError(
            f"{server.config.name} has num_workers={workers + 1}, but a snapshot would see only "
            "one worker. Remove num_workers, and run more servers instead."
        )
    settings = NemoSettings.read()
    # Compare module names, because importing all three classes would add a second to startup.
    bases = {base.__module__ for base in type(server).__mro__}
    if "nemo_gym.base_responses_api_agent" in bases:
        return _agent(server, app, settings, records=records)
    if "nemo_gym.base_responses_api_model" in bases:
        return _model(server, app, settings, sink)
    if "nemo_gym.base_resources_server" in bases:
        report_sessions(fastapi)
        return resource_server(server, app, settings, session_mode, codec, fastapi=fastapi).app
    if "nemo_gym.base_environment_server" in bases:
        raise TypeError(
            f"{server.config.name} is an environment server, which takes no part in snapshots: "
            "leave it unwrapped, wrap its agent, and give the trainer the agent's address"
        )
    raise TypeError(
        f"{type(server).__name__} is not an agent, model or resources server of NeMo Gym"
    )


def _agent(server: Any, app: App, settings: NemoSettings, *, records: bool) -> App:
    """Return an ASGI app that runs a NeMo Gym agent's /run as the loop of an `AgentServer`.

    `records` is passed to the `AgentServer` as `record_requests`.
    """
    from nemo_gym.server_utils import get_global_aiohttp_client

    name = server.config.name

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        """Post the task to the stock agent's /run, and return its result."""
        # The first use creates the client, which must not happen as part of a run.
        context_outside_runs().run(get_global_aiohttp_client)
        reply = await http.post(f"http://{name}/run", json=task)
        if reply.is_error:
            raise RuntimeError(f"/run answered {reply.status_code}: {reply.text[:2000]}")
        return reply.json()

    ours = AgentServer(
        name, loop, _addresses(server), settings.root, settings.token,
        run_token=settings.run_token, policy=_policy_name(server), app=app, record_requests=records,
    )  # fmt: skip
    return _with_lifespan_of(app, ours.app, ours.aclose)


def _model(server: Any, app: App, settings: NemoSettings, sink: CaptureSink | None) -> App:
    """Return an ASGI app that puts a `PolicyServer` in front of a NeMo Gym model server."""
    if sink is None:
        if settings.capture is None:
            raise ValueError(
                f"{server.config.name} has nowhere to send captured tokens. Set {CAPTURE} to the "
                "URL of the trainer's quiesce.gym.receiving, or give `checkpointed_nemo_server` "
                "a sink."
            )
        sink = HttpSink(settings.capture, settings.token)
    # Add no capture fields. The stock server's configuration decides whether it returns token ids,
    # and it responds with 500 if the model behind it rejects an extra field.
    ours = PolicyServer(
        server.config.name, "http://stock", sink, settings.root, settings.token,
        tokens="given", inner=httpx.ASGITransport(app),
    )  # fmt: skip
    return _with_lifespan_of(app, ours.app, ours.aclose)


def resource_server(
    server: Any,
    app: App,
    settings: NemoSettings,
    session_mode: Any,
    codec: Any = None,
    *,
    fastapi: Any = None,
) -> ResourceServer:
    """Return a `ResourceServer` that wraps the app of a stock resources server.

    Args:
        session_mode: The `sessions` argument of `checkpointed_nemo_server`.
        codec: The `codec` argument of `checkpointed_nemo_server`.
        fastapi: The app that has the routes, if `app` is only a wrapper around it.
    """
    name, fastapi = server.config.name, fastapi or app
    around = functools.partial(ResourceServer, name, root=settings.root, token=settings.token)
    if codec is not None:
        sessions = StockSessions(app, codec(server))
        return around(sessions, sessions)
    if not session_mode:
        return around(expecting_no_state(app, StateInventory(server, fastapi)), mode="stateless")
    if session_mode == DICTIONARIES or not isinstance(session_mode, str):
        found = Dictionaries(
            server, None if session_mode == DICTIONARIES else session_mode, fastapi
        )
        sessions = StockSessions(app, found, found.inventory)
        return around(sessions, sessions)
    if session_mode == RESTART_ONLY:
        log.warning(
            "%s does not declare how its sessions are saved, so its rollouts start over after a "
            'crash. Give `checkpointed_nemo_server` its `sessions`, such as "dictionaries" or '
            '"replay".',
            name,
        )
    mode: Any = session_mode
    return around(app, mode=mode)


def _with_lifespan_of(stock: App, ours: App, close: Callable[[], Awaitable[None]]) -> App:
    """Return an app that sends requests to `ours`, and lifespan events to the stock app."""

    async def both(scope: Any, receive: Any, send: Any) -> None:
        """Send a request to `ours`, or run the stock lifespan and then call `close`."""
        if scope["type"] != "lifespan":
            await ours(scope, receive, send)
            return
        await stock(scope, receive, send)
        await close()

    return both
