"""Which servers a job needs, and how each is built in the process that serves it.

Nothing here knows where servers run. A launcher chooses that, and passes a `ServerNetwork`.

The trainer runs no server, so each builder imports its own. The supervisor has loaded them by then.
"""

from __future__ import annotations

import enum
import logging
import operator
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import httpx
from attrs import evolve, field, frozen

from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent, loop_of
from quiesce.jobs.launching.serializing import Serializer, loads
from quiesce.jobs.options import check_keys
from quiesce.jobs.tools import Tool, Tools, app_of, named_tools
from quiesce.jobs.workers.hosted_api import HostedApi
from quiesce.jobs.workers.proxies import OutboundTransport, note_choices
from quiesce.jobs.workers.users_keys import dotenv_values
from quiesce.jobs.workers.variables import DefaultClient, ModelAccess
from quiesce.jobs.workers.worker_monitor import RESTART_WITHIN_S
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import service_of
from quiesce.participants.gym.protocol.wire import TERMINAL
from quiesce.replay.thread_clock import ClockKind
from quiesce.sandboxes.backends.private import keep_private
from quiesce.servers.agent.activity import ActivityRecord, Findings
from quiesce.servers.http.asgi import App
from quiesce.servers.policy.options import TokenMode
from quiesce.servers.runs.options import SessionHooks
from quiesce.storage.journal.credentials import add_known_keys
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice
from quiesce.util.secrets import bearer, redacted_url

if TYPE_CHECKING:
    from quiesce.servers.hold.routes import ControlPlane

log = logger("quiesce.job")


TRAINER = "trainer"  # the name under which servers reach the trainer
# A trainer that blocks its event loop should delay model calls, and not fail them.
SINK_TIMEOUT_S = 3600.0
_REPLICA = ".replica"

SinkFactory = Callable[[str], CaptureSink]
"""Opens the sink of the named policy server, in that server's process. It must be picklable."""


class ServerNetwork(Protocol):
    """Where one host's servers listen, and how they reach the others. It must be picklable."""

    @property
    def folder(self) -> Path:
        """A private folder on that host, to be deleted when the job is gone."""

    def runs_here(self, server: str) -> bool:
        """Return whether this server should be running on this object's host now."""

    def listener_of(self, server: str, app: App) -> tuple[App, str, int]:
        """Return the app to serve for this server, and the host and port to serve it on."""

    def transport_to(self, server: str) -> httpx.AsyncBaseTransport:
        """Return a transport that delivers every request to this server, whatever its URL is."""


@frozen
class ServerContext:
    """What a server learns from its launcher.

    Attributes:
        has_private_root: Whether `root` is on the server's own disk, instead of the trainer's.
        is_interactive: Whether a server may read the terminal, and wait in a debugger at will.
        supervision: For an agent or resource server, what it shares with its supervisor.
        sink_factory: How servers open the job's row log. With None they have none, and policy
            servers send their rows to the trainer.
        queue_factory: How policy servers open the job's TransferQueue, if it has one.
        locate: Returns where a server runs. It is needed if the data plane cannot refuse the rows
            of a policy server that has been replaced.
        create: Creates a server from its class and its settings. A drill substitutes its own.
        loaded_code: The list to which workers append the files of the user's code.
    """

    root: Path
    network: ServerNetwork
    token: str = field(repr=False)
    has_private_root: bool = False
    is_on_cluster: bool = False
    is_interactive: bool = False
    supervision: tuple[ActivityRecord, Findings] | None = None
    sink_factory: Callable[[str], LogSink] | None = None
    queue_factory: SinkFactory | None = None
    locate: Callable[[str], object] | None = None
    create: Callable[[Any, Any], Any] = operator.call
    loaded_code: Path | None = None

    def common_settings(self) -> dict[str, Any]:
        """Return the fields of `ServerSettings` that all servers on this host share."""
        return {
            "root": self.root,
            "token": self.token,
            "has_private_root": self.has_private_root,
        }

    def open_sink(self, server: str) -> CaptureSink:
        """Return the sink for the tokens that this policy server captures."""
        if (row_log := self.open_log(server)) is not None:
            row_log.queue = self.queue_factory(server) if self.queue_factory else None
            return row_log
        from quiesce.servers.policy.sink import HttpSink

        inner = self.network.transport_to(TRAINER)
        return HttpSink(f"http://{TRAINER}", self.token, timeout_s=SINK_TIMEOUT_S, inner=inner)

    def open_log(self, server: str) -> LogSink | None:
        """Return the job's row log, or None if these servers are never saved."""
        return self.sink_factory(server) if self.sink_factory else None


def sink_factory_of(plane: CaptureSink | None) -> Any:
    """Return how other processes write to this plane, or None if it is in the trainer's memory."""
    return getattr(plane, "_sink_factory", None)


def queue_factory_of(plane: CaptureSink) -> Any:
    """Return how other processes write to this plane's TransferQueue, or None if it has none."""
    return sink_factory_of(getattr(plane, "queue", None))


class KeptState(enum.Enum):
    """When a server's state reaches the job's log (F14)."""

    LOGGED = enum.auto()  # with each call
    MEMORY = enum.auto()  # in each save, because a sandbox's memory is large
    SHARED = enum.auto()  # in a save that holds all servers; the log says who uses it afterwards
    SHARED_BY_ALL = enum.auto()  # the same, but any rollout may have changed it afterwards


@frozen
class ServerSpec:
    """One server of a job.

    Attributes:
        kind: Whether it is an agent, policy or resource server.
        name: Such as "agent/0". It stays the same when the server is restarted.
        builder: A pickled function from the name and a `ServerContext` to the server's app. It is
            unpickled only in the server's own process, because that imports the user's code.
        environment: Variables to set in that process first.
        model_access: How the clients in that process get the model's key, if they should.
        masked_key: The model's key, to mask in results and errors.
        state: What the job's saves must do about its state.
        hosts_tool: Whether it runs the app of a user's tool.
        uses_sandboxes: Whether the supervisor should import the code of sandboxes for it.
        private_paths: What its sandboxes must not see, besides the server's own root.
    """

    kind: wire.Kind
    name: str
    builder: bytes = field(repr=False)
    environment: Mapping[str, str] = field(factory=dict, repr=False, hash=False)
    model_access: ModelAccess | DefaultClient | None = field(default=None, hash=False)
    masked_key: str | None = field(default=None, repr=False)
    state: KeptState = KeptState.LOGGED
    hosts_tool: bool = False
    uses_sandboxes: bool = False
    private_paths: tuple[Path, ...] = ()

    def build(self, context: ServerContext) -> App:
        """Unpickle the server's builder, and return the ASGI app that it builds."""
        os.environ.update(self.environment)
        add_known_keys(dotenv_values(), [self.masked_key])
        keep_private([context.root, *self.private_paths])
        build: Callable[[str, ServerContext], App] = loads(self.builder)
        return build(self.name, context)


def placeholder_url(server: str) -> str:
    """Return the URL that stands for a server, whose real address only its transport knows."""
    return f"http://{server.replace('/', _REPLICA)}"


def server_at(url: httpx.URL) -> str:
    """Return the name of the server whose `placeholder_url` this is."""
    return "/".join(url.host.rsplit(_REPLICA, 1))


def _with_turns(
    agent: Agent, options: Mapping[str, Any], max_turns: int | None, trained_models: Sequence[str]
) -> Mapping[str, Any]:
    """Tell the agent server which calls are turns, and how many a rollout may have."""
    if trained_models:
        options = {**options, "trained_models": trained_models}
    if max_turns is None:
        return options
    if "max_turns" in options or (isinstance(agent, CommandAgent) and "max_turns" in agent.options):
        raise ValueError("max_turns is given twice. Pass it only to the job itself.")
    return {**options, "max_turns": max_turns}


def server_specs(
    *,
    agent: Agent,
    model: str | Sequence[str],
    tools: Tools,
    workers: int = 1,
    api_key: str | None = None,
    timeout_s: float | None = None,
    max_turns: int | None = None,
    trained_models: Sequence[str] = (),
    sampling: Mapping[str, float] = {},
    agent_options: Mapping[str, Any] = {},
    policy_options: Mapping[str, Any] = {},
    waits_for_start: bool = True,
    max_masked: int = 0,
    clock: ClockKind = "active",
    agent_arguments: Mapping[str, str] = {},
) -> list[ServerSpec]:
    """Return the servers of a job. Raises ValueError.

    `timeout_s` limits each rollout. `waits_for_start` says whether calls wait for a model that has
    never answered. `agent_arguments` are keyword arguments for its function, as they were typed.
    The other arguments are those of `Job`.
    """
    bearer(api_key, "the API key")
    models, named = model_urls(model), named_tools(tools)
    _check_addresses(models, named)
    if isinstance(agent, CommandAgent):
        if named:
            raise ValueError(
                "A CommandAgent cannot call `tools`. Leave out that argument, and install the "
                "tools in the agent's image."
            )
    elif not isinstance(agent, str | TerminalAgent):
        loop_of(agent)

    for name in ("trained_models", "sampling"):
        if name in policy_options:
            raise ValueError(f"Pass {name} to the job itself, and not in policy_options.")
    check_keys("policy_options", policy_options, "PolicyServer")
    agent_server = "ProgramServer" if isinstance(agent, CommandAgent) else "AgentServer"
    check_keys("agent_options", agent_options, agent_server, "call_retries")
    check_choice("clock", clock, ClockKind)
    if trained_models:
        policy_options = {**policy_options, "trained_models": trained_models}
    agent_options = _with_turns(agent, agent_options, max_turns, trained_models)

    serializer = Serializer()
    dumps = serializer.dumps
    # Each model server gets the same number of policy servers, and so the same load.
    policies = models * -(-workers // len(models))
    urls = {f"policy/{number}": url for number, url in enumerate(policies)}
    needs_tokens = policy_options.get("tokens") != "given"
    policy_options = {
        "token_mode": "auto" if needs_tokens else "off",
        "check_logprobs": needs_tokens,
        "sampling": sampling,
        **policy_options,
    }
    check_choice("token_mode", policy_options["token_mode"], TokenMode)
    specs = []
    for name, url in urls.items():
        policy = _Policy(list(dict.fromkeys([url, *models])), api_key, policy_options)
        specs.append(ServerSpec("policy", name, dumps(policy, "policy_options")))
    unsaved = frozenset(
        name
        for name, tool in named.items()
        if tool.mode in ("restart_only", "attach") and tool.isolation == "per_session"
    )
    attached = {
        name: SessionHooks(tool.attach, tool.close)
        for name, tool in named.items()
        if tool.mode == "attach"
    }
    stateless = frozenset(name for name, tool in named.items() if tool.mode == "stateless")
    for name, tool in named.items():
        _check_codec(name, tool, serializer)
        resource = _Resource(
            tool,
            models,
            agents_rerun=name in unsaved,
            timeout_s=timeout_s,
            clock=clock,
            involves_all=bool(stateless),  # A judge's answer may depend on a whole group.
        )
        builder = dumps(resource, f"the tool {name}", imports_state=True)
        is_shared = tool.isolation == "shared" and tool.codec is not None
        state = KeptState.SHARED if is_shared else KeptState.LOGGED
        for number in range(tool.replicas):
            spec = ServerSpec("resource", f"{name}/{number}", builder, state=state)
            specs.append(evolve(spec, hosts_tool=tool.app is not None))
            urls[f"{name}/{number}"] = tool.url or f"http://{name}"
    irreversible = {
        name
        for name, tool in named.items()
        if tool.isolation == "shared" and tool.mode != "stateless"
    }
    if isinstance(agent, TerminalAgent):
        irreversible.add(TERMINAL)
        builder = dumps(_Terminals(evolve(agent, function="")), "the sandbox")
        for number in range(workers):
            specs.append(
                ServerSpec("resource", f"{TERMINAL}/{number}", builder, uses_sandboxes=True)
            )
            urls[f"{TERMINAL}/{number}"] = f"http://{TERMINAL}"
    hosted = [name for name, tool in named.items() if tool.app is not None]
    outside = models + [tool.url for tool in named.values() if tool.url and tool.app is None]
    builder = dumps(
        _Agent(
            agent=agent,
            arguments=agent_arguments,
            urls=urls,
            options=agent_options,
            timeout_s=timeout_s,
            unsaved_tools=unsaved,
            attached_tools=attached,
            needs_tokens=needs_tokens,
            outside_urls=outside,
            waits_for_start=waits_for_start,
            waits_for_tools=not max_masked,
            irreversible_tools=frozenset(irreversible),
            hosted_tools=hosted,
            repeated_tools=frozenset(
                name for name, tool in named.items() if tool.mode in ("replay", "restart_only")
            ),
            codec_tools=[name for name, tool in named.items() if tool.codec is not None],
            parallel_tools={
                name: tool.codec is not None
                for name, tool in named.items()
                # Overlapping calls may need a new session after a crash, which shared state lacks.
                if tool.parallel_calls and tool.mode != "stateless" and tool.isolation != "shared"
            },
            group_tools=stateless,
        ),
        "the agent",
    )
    uses_sandboxes = isinstance(agent, CommandAgent | TerminalAgent)
    return specs + [
        ServerSpec(
            "agent",
            f"agent/{n}",
            builder,
            masked_key=api_key,
            state=_state_of(agent, agent_options),
            uses_sandboxes=uses_sandboxes,
        )
        for n in range(workers)
    ]


def _state_of(agent: Agent, agent_options: Mapping[str, Any]) -> KeptState:
    if agent_options.get("isolation") == "shared":
        return KeptState.SHARED_BY_ALL
    if isinstance(agent, CommandAgent | TerminalAgent):
        from quiesce.jobs.sandboxes import saves_memory

        options = agent.options if isinstance(agent, CommandAgent) else {}
        if saves_memory(options.get("sandbox", agent.sandbox)):
            return KeptState.MEMORY
    return KeptState.LOGGED


def model_urls(model: str | Sequence[str]) -> list[str]:
    """Return the URLs without `/v1`, which agents add to some of their calls and not to others."""
    models: Sequence[Any] = model if isinstance(model, list | tuple) and model else [model]
    urls = [base_url(url, "model") for url in models]
    if any(url.path.rstrip("/").endswith("/completions") for url in urls):
        raise ValueError(
            "`model` must be the model server's base URL. Remove everything after /v1."
        )
    return [str(url).rstrip("/").removesuffix("/v1") for url in urls]


def _check_codec(name: str, tool: Tool, serializer: Serializer) -> None:
    """Raise ValueError if the codec would get a copy of its app's sessions in the worker.

    Such a codec would save and restore the wrong sessions without any error.
    """
    app_is_imported = isinstance(tool.app, str) or serializer.is_imported(tool.app)
    if tool.codec is None or not app_is_imported or serializer.is_imported(tool.codec):
        return
    members = [getattr(tool.codec, slot, None) for slot in getattr(tool.codec, "__slots__", ())]
    members += getattr(tool.codec, "__dict__", {}).values()
    in_script = type(tool.codec).__module__ == "__main__" and serializer.is_of_script(tool.app)
    if in_script or any(map(serializer.is_copied, members)):
        raise ValueError(
            f"The codec of the tool {name} would get a copy of its app's state in the worker "
            "process, and so would not save the real state. Create the codec at the top level of "
            "the app's module, which must not be your script, and pass that."
        )


def _check_addresses(models: Sequence[str], tools: Mapping[str, Tool]) -> None:
    """Raise ValueError if a tool shares its host and port with the model or another tool."""
    owners = {httpx.URL(url).netloc: "the model" for url in models}
    for name, tool in tools.items():
        netloc = httpx.URL(tool.url or f"http://{name}").netloc
        if (owner := owners.setdefault(netloc, name)) != name:
            raise ValueError(
                f"The tool {name} and {owner} are both at {redacted_url(tool.url or name)}. Give "
                "each its own host or port."
            )


@frozen
class _Policy:
    """Builds the app of a policy server."""

    upstream: Sequence[str]
    api_key: str | None = field(repr=False)
    options: Mapping[str, Any]

    def __call__(self, name: str, context: ServerContext) -> ControlPlane:
        """Build the ASGI app of the named policy server."""
        from quiesce.servers.policy.server import PolicyServerCore, PolicySettings
        from quiesce.servers.policy.tokens import generation

        sink = context.open_sink(name)
        if not generation.log.hasHandlers():  # Without one, a worker prints only warnings.
            generation.log.addHandler(logging.StreamHandler())
        if name == "policy/0":  # One server says whether token mode is on.
            generation.log.setLevel(logging.INFO)
        inner = HostedApi(OutboundTransport(), self.api_key)
        settings = PolicySettings(
            name=name,
            upstream=self.upstream,
            sink=sink,
            # A relay serves only the newest connection of a server, so both share one.
            log=sink if isinstance(sink, LogSink) else None,
            inner=inner,
            **context.common_settings(),
            **self.options,
        )
        server: PolicyServerCore = context.create(PolicyServerCore, settings)
        return server.app


@frozen
class _Resource:
    """Builds the app of a tool's resource server."""

    tool: Tool
    models: Sequence[str]
    agents_rerun: bool
    timeout_s: float | None
    clock: ClockKind
    involves_all: bool

    def __call__(self, name: str, context: ServerContext) -> ControlPlane:
        """Build the ASGI app of the named resource server, which hosts the tool."""
        from quiesce.jobs.workers.watched_tool import WatchedTool
        from quiesce.servers.resource.server import ResourceServerCore, ResourceSettings

        tool = self.tool
        watch = None
        if context.supervision is not None and tool.app is not None:
            record, findings = context.supervision
            watch = partial(WatchedTool, record=record, findings=findings, limit_s=self.timeout_s)
        settings = ResourceSettings(
            name=name,
            app=app_of(tool),
            codec=tool.codec,
            mode="restart_only" if tool.mode == "attach" else tool.mode,
            attaches=tool.mode == "attach",
            isolation=tool.isolation,
            format_version=tool.format_version,
            reads=tool.reads,
            forkable=tool.forkable,
            agents_rerun=self.agents_rerun,
            watches_effects=True,
            clock=self.clock,
            models=self.models,
            # If a call may wait for another that is held, its time in a hold is not work.
            reports_work=tool.isolation != "shared",
            marks_app_errors=tool.app is not None,
            middleware=watch,
            involves_all=self.involves_all,
            log=None if self.agents_rerun else context.open_log(name),
            **context.common_settings(),
        )
        server: ResourceServerCore = context.create(ResourceServerCore, settings)
        return server.app


@frozen
class _Terminals:
    """Builds the app of the server that runs a terminal agent's sandboxes."""

    agent: TerminalAgent

    def __call__(self, name: str, context: ServerContext) -> ControlPlane:
        from quiesce.jobs.sandboxes import SAVE_POINTS, sandbox_for
        from quiesce.sandboxes.terminal.server import TerminalServer, TerminalSettings

        agent, sandbox = self.agent, self.agent.sandbox
        if sandbox is None or isinstance(sandbox, str):
            sandbox = sandbox_for(agent.image, sandbox)
        archive = context.root / SAVE_POINTS if agent.forkable else None
        settings = TerminalSettings(
            name=name,
            sandbox=sandbox,
            reexecute=agent.reexecute,
            archive=archive,
            log=context.open_log(name),
            **context.common_settings(),
        )
        return TerminalServer(settings).app


@frozen
class _Agent:
    """Builds the app of an agent server or a program server.

    `urls` are the addresses that the agent uses. Calls to them go to the job's own servers.
    `outside_urls` are those for which these servers call another in turn.
    """

    agent: Agent
    arguments: Mapping[str, str]
    urls: Mapping[str, str]
    options: Mapping[str, Any]
    timeout_s: float | None
    unsaved_tools: frozenset[str]
    attached_tools: Mapping[str, SessionHooks]
    needs_tokens: bool
    outside_urls: Sequence[str]
    waits_for_start: bool
    waits_for_tools: bool
    irreversible_tools: frozenset[str]
    hosted_tools: Sequence[str]
    repeated_tools: frozenset[str]
    codec_tools: Sequence[str]
    parallel_tools: Mapping[str, bool]
    group_tools: frozenset[str]

    def __call__(self, name: str, context: ServerContext) -> ControlPlane:
        """Build the ASGI app of the named agent server, or program server for a command."""
        if context.has_private_root and getattr(self.agent, "forkable", False):
            raise ValueError(
                "A forkable sandbox needs a folder that all nodes share. Turn forkable off, or "
                "pass cluster=RayCluster(shared_folder=True)."
            )
        transports = {server: context.network.transport_to(server) for server in self.urls}
        for server, url in self.urls.items():
            if service_of(server) == "policy" and (path := httpx.URL(url).raw_path.rstrip(b"/")):
                transports[server] = _WithoutPrefix(transports[server], path)
        is_saved = self.options.get("mode", "export") == "export"
        common = {
            **context.common_settings(),
            "servers": self.urls,
            "run_token": context.token,
            "inner": transports,
            "trusts_addresses": True,
            "call_retries": True,
            "waits_for_start": self.waits_for_start,
            "waits_for_tools": self.waits_for_tools,
            "irreversible_tools": self.irreversible_tools,
            "unsaved_tools": self.unsaved_tools,
            "attached_tools": self.attached_tools,
            "parallel_tools": self.parallel_tools,
            "locate": context.locate,
            "group_tools": self.group_tools,
            "log": context.open_log(name) if is_saved else None,
            # The log does all that the files of `write_ahead` would.
            **{key: value for key, value in self.options.items() if key != "write_ahead"},
        }
        if isinstance(self.agent, CommandAgent):
            from quiesce.jobs.programs import program_options
            from quiesce.sandboxes.program.server import ProgramServerCore, ProgramSettings

            timeout_s = None if "max_active_s" in self.options else self.timeout_s
            options = program_options(self.agent, context.root, timeout_s)
            program = ProgramSettings(name=name, **common, **options)
            app: ControlPlane = context.create(ProgramServerCore, program).app
        else:
            from quiesce.servers.agent.server import AgentServerCore, AgentSettings
            from quiesce.servers.hold.codec_stalls import MAX_STALL_S

            common.setdefault("allow_uncaptured", not self.needs_tokens)
            max_blocked_s: dict[str, float] = {}
            if context.supervision is not None and self.timeout_s is not None:
                max_blocked_s = dict.fromkeys(self.hosted_tools, self.timeout_s + RESTART_WITHIN_S)
            for tool in self.codec_tools:
                max_blocked_s[tool] = max(max_blocked_s.get(tool, 0.0), MAX_STALL_S)
            settings = AgentSettings(
                name=name,
                loop=loop_of(self.agent, self.timeout_s, self.arguments),
                holds_images=True,
                supervision=context.supervision,
                max_blocked_s=max_blocked_s,
                repeated_tools=self.repeated_tools,
                **common,
            )
            app = context.create(AgentServerCore, settings).app
        note_choices(self.outside_urls, is_on_cluster=context.is_on_cluster)
        return app


class _WithoutPrefix(httpx.AsyncBaseTransport):
    """Strips the model URL's path prefix from requests, since the proxy to the model adds it."""

    def __init__(self, inner: httpx.AsyncBaseTransport, prefix: bytes) -> None:
        self._inner, self._prefix = inner, prefix

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send the request with the prefix removed from its path."""
        url = request.url.copy_with(raw_path=request.url.raw_path.removeprefix(self._prefix))
        return await self._inner.handle_async_request(redirected(request, url))

    async def aclose(self) -> None:
        await self._inner.aclose()


def redirected(request: httpx.Request, url: httpx.URL) -> httpx.Request:
    """Return a copy with another URL and the same headers. The original may be sent again."""
    return httpx.Request(
        request.method, url, headers=request.headers, stream=request.stream,
        extensions=request.extensions,
    )  # fmt: skip
