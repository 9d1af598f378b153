"""Plays an environment of `verifiers.v1` as a job's agent."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import importlib.metadata
import json
import re
import secrets
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from attrs import define, field
from starlette.requests import Request
from starlette.responses import Response

from quiesce.participants.gym.protocol import ends
from quiesce.servers.agent.external import (
    EpisodeRequest,
    ExternalEpisode,
)
from quiesce.servers.http.asgi import to_response
from quiesce.servers.http.listening import serving
from quiesce.util.json_values import json_of, mapping, mappings
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.job")

# The job adds the model's key, so no header with a credential reaches the journal.
_FORWARDED_HEADERS = ("content-type", "anthropic-version", "anthropic-beta", "openai-beta")
_INFRASTRUCTURE_ERRORS = (
    "SandboxError",
    "InterceptionError",
    "RelayError",
    "TunnelError",
    "ToolsetError",
)
# verifiers accepts a trace that stopped so, although its reward is missing or incomplete.
_INFRASTRUCTURE_TIMEOUTS = ("setup_timeout", "finalize_timeout", "scoring_timeout")
UNSEEN_TURN = "the episode stopped waiting for a model reply that had already become a turn"
ABANDONED_TURNS = "the verifiers library discarded an attempt that had already called the model"
_INSTALL = "pip install 'verifiers==0.5.*' 'renderers==0.4.*'"
MAX_PAUSED_SHARE = 0.05  # of an episode's time; beyond it, a timeout is not the agent's fault


class VerifiersAgent:
    """An agent that plays an unmodified `verifiers.v1` environment, one episode for each rollout.

    After a crash, an episode runs again from its start and gets the saved model replies. If it then
    sends a different request, it continues live from there. If the environment drops a trainable
    trace, the rollout is left out of scores and training.

    Args:
        env: The environment's configuration, as in the `[env]` table of `vf-eval`, or just the id
            of its taskset.
        model: The model's name in requests. By default, the first that the model server lists.
        sampling: Sampling parameters, such as `temperature` and `max_tokens`.

    Raises:
        ValueError: verifiers 0.5 cannot be imported, or cannot load this environment.
    """

    def __init__(
        self,
        env: str | Mapping[str, Any],
        *,
        model: str | None = None,
        sampling: Mapping[str, Any] | None = None,
    ) -> None:
        try:
            from verifiers.v1.configs.sampling import SamplingConfig
            from verifiers.v1.utils.loaders import load_environment, resolve_env_config
        except ImportError as error:
            raise ValueError(_describe_import_error(error)) from error
        self._config = {"taskset": {"id": env}} if isinstance(env, str) else dict(env)
        self._model, self._sampling = model, SamplingConfig(**(sampling or {}))
        try:
            self._env = load_environment(resolve_env_config(copy.deepcopy(self._config)))
        except ImportError as error:
            raise ValueError(f"Cannot load the verifiers environment: {error}") from error
        self._relay: _ModelRelay | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        sampling = self._sampling.model_dump(exclude_unset=True)
        return functools.partial(type(self), model=self._model, sampling=sampling), (self._config,)

    def tasks(self) -> Iterator[dict[str, Any]]:
        """Yield the taskset's tasks as JSON values, for `Job.play` or a task file.

        Some tasksets are endless.

        Raises:
            ValueError: A task cannot be rebuilt from its serialized data.
        """
        for task in self._env.taskset:
            fields = type(task.data).model_fields
            if excluded := [name for name in fields if fields[name].exclude]:
                raise ValueError(
                    f"The task field {excluded[0]!r} cannot be saved, because it has exclude=True. "
                    "Remove that option from the field."
                )
            data = task.data.model_dump(mode="json")
            if lost := self._lost_part(task, data):
                raise ValueError(
                    f"Task {task.data.idx} cannot be saved, because its {lost} differs when it is "
                    "rebuilt from JSON. Yield only the taskset's declared Task and TaskData, with "
                    "`self.config.task`, and keep what varies in typed fields of the data."
                )
            yield data

    async def __call__(self, task: Mapping[str, Any]) -> Any:
        """Play one episode of a task from `tasks`, and return its reward and its traces' scores."""
        return await ExternalEpisode(functools.partial(self._play, task)).result()

    async def _play(self, task: Mapping[str, Any], episode: ExternalEpisode) -> dict[str, Any]:
        from verifiers.v1.clients import ModelContext
        from verifiers.v1.configs.client import EvalClientConfig

        if self._relay is None or self._relay.task.done():
            self._relay = _ModelRelay(self._env)
        relay, model = self._relay, self._model or await _first_model(episode)
        url, player, began_s = await relay.url(), _Player(episode), episode.clocks_s()
        with relay.route_to(player) as route:
            client = EvalClientConfig(base_url=f"{url}/{route}/v1", api_key_var="QUIESCE_NO_KEY")
            played = await self._env.run_episode(
                self._build_task(task), ModelContext(model, client, self._sampling),
                on_trace=player.traces.append,
            )  # fmt: skip
        real_s, own_s = (now - then for now, then in zip(episode.clocks_s(), began_s, strict=True))
        was_paused = real_s - own_s > MAX_PAUSED_SHARE * real_s
        if was_paused and any(part.is_timeout for part in (played, *played.traces)):
            raise ends.Outage(
                ends.SANDBOX,
                "the episode hit a timeout of the verifiers library, which counted the time that "
                "the job was paused",
            )
        for trace in played.traces:
            if trace.stop_condition in _INFRASTRUCTURE_TIMEOUTS:
                raise ends.Outage(ends.SANDBOX, f"a trace stopped at {trace.stop_condition}")
        scored = player.scored(played.traces)
        # The rollout has the turns of all these traces, so it cannot leave out only one of them.
        if dropped := [trace for trace in scored if trace.is_dropped]:
            reason = dropped[0].dropped or "the environment has dropped its trace"
            return {ends.LEFT_OUT: reason, "traces": _scores_of(played)}
        # This precedes the errors, because a failed rollout is trained on too.
        if player.has_abandoned_turns():
            raise ends.Outage(ends.SANDBOX, ABANDONED_TURNS)
        if not self._env.complete(played):
            raise _error_of(played)
        if player.trained - {trace.id for trace in played.traces}:
            raise ends.Outage(ends.SANDBOX, ABANDONED_TURNS)
        if any(t.is_timeout and player.turns[t.id] > t.num_turns for t in played.traces):
            raise ends.Outage(ends.SANDBOX, UNSEEN_TURN)  # the reply was on its way to verifiers
        if len(scored) == 1:
            return {"reward": scored[0].reward, "traces": _scores_of(played)}
        _warn_of_several_traces()
        return {"traces": _scores_of(played)}

    def _build_task(self, task: Mapping[str, Any]) -> Any:
        """Rebuild a task from its data, as verifiers' own environment server does."""
        kind, data = type(self._env.taskset).task_type(), dict(task)
        if "generation" not in kind.data_type().model_fields:
            data.pop("generation", None)  # the job adds it
        return kind(kind.data_type().model_validate(data), self._env.config.taskset.task)

    def _lost_part(self, task: Any, data: Mapping[str, Any]) -> str | None:
        """Name a part of the task that `_build_task` does not bring back, if there is one."""
        rebuilt, again = self._build_task(data), self._build_task(data)
        if type(rebuilt) is not type(task):
            return "class"
        for name, value in vars(task).items():
            # What differs between any two instances, such as a client, cannot be compared.
            if value != getattr(rebuilt, name, None) == getattr(again, name, None):
                return str(name)
        return None


def _describe_import_error(error: ImportError) -> str:
    """Say whether verifiers is missing or too old, or else what it has failed to import."""
    try:
        version = importlib.metadata.version("verifiers")
    except importlib.metadata.PackageNotFoundError:
        return f"VerifiersAgent needs verifiers, which is not installed. Run: {_INSTALL}"
    if re.match(r"0\.[0-4]\.", version):
        return f"VerifiersAgent needs verifiers 0.5, but {version} is installed. Run: {_INSTALL}"
    return (
        f"verifiers {version} is installed, but importing it raised {type(error).__name__}: "
        f"{error}. To get the tested versions, run: {_INSTALL}"
    )


async def _first_model(episode: ExternalEpisode) -> str:
    request = EpisodeRequest("GET", "/v1/models", {}, b"", is_turn=False)
    reply = await episode.call_model(request)
    models = mappings(mapping(json_of(reply.body)).get("data"))
    if not (models and models[0].get("id")):
        raise ValueError(
            f"The model server lists no model (HTTP {reply.status}). Pass VerifiersAgent a `model`."
        )
    name = str(models[0]["id"])
    if any(model.get("parent") for model in models):
        _warn_of_adapters(name)
    return name


@functools.cache
def _warn_of_adapters(model: str) -> None:
    """Warn once. An adapter is not chosen, since it may be a judge or an older policy."""
    log.warning(
        "The model server has LoRA adapters, but VerifiersAgent calls the first model that it "
        "lists, %r. If you train an adapter, pass its name as VerifiersAgent(model=...).",
        model,
    )


def _error_of(played: Any) -> Exception:
    """Return the error that a failed episode's rollout ends with."""
    errors = [error for part in (*played.traces, played) if (error := part.last_error)]
    text = "; ".join(f"{error.type}: {error.message}" for error in errors)
    if any(error.type in _INFRASTRUCTURE_ERRORS for error in errors):
        return ends.Outage(ends.SANDBOX, text)
    return RuntimeError(text or "The environment did not accept the episode as complete.")


def _scores_of(played: Any) -> list[dict[str, Any]]:
    """Return the rewards, metrics and stop condition of each of an episode's traces."""
    return [
        {"agent": trace.agent.name, "reward": trace.reward}
        # This turns a metric that is NaN into None.
        | json.loads(trace.model_dump_json(include={"rewards", "metrics", "stop_condition"}))
        for trace in played.traces
    ]


@functools.cache
def _warn_of_several_traces() -> None:
    """Warn, once, that an episode with several trained conversations has no single reward."""
    log.warning(
        "An episode has several trainable traces, so its rollout has no single reward. Read each "
        "trace's reward from the result's `traces`."
    )


@define
class _Player:
    """Passes one episode's requests to its rollout, and notes which traces have taken turns."""

    episode: ExternalEpisode
    traces: list[Any] = field(factory=list)
    trained: set[str] = field(factory=set)
    turns: Counter[str] = field(factory=Counter)  # by trace id
    _has_abandoned: bool = False

    def scored(self, traces: Sequence[Any]) -> list[Any]:
        """Return those of these traces that have taken turns, or all if the episode has none."""
        return [trace for trace in traces if not self.trained or trace.id in self.trained]

    def has_abandoned_turns(self) -> bool:
        """Return whether a retry or a rewind has taken turns out of a trace.

        All attempts of an agent have the same id, so only the number of turns shows that.
        """
        newest = {trace.id: trace for trace in self.traces}
        self._has_abandoned |= any(
            (trace.attempt > 1 or trace.generation) and self.turns[trace.id] > trace.num_turns
            for trace in newest.values()
        )
        return self._has_abandoned

    async def respond(self, request: Request, route: str) -> Response:
        trace_id = request.headers.get("x-session-id", "")
        is_turn = any(trace.id == trace_id and trace.agent.trainable for trace in self.traces)
        headers = {name: text for name in _FORWARDED_HEADERS if (text := request.headers.get(name))}
        if is_turn and self.has_abandoned_turns():
            # The rollout will start over. Further turns would be wasted, and could reach a limit of
            # the job, which would give the abandoned ones the reward of a failure.
            return Response(f"The episode has to start over, because {ABANDONED_TURNS}.", 400)
        if is_turn:
            self.trained.add(trace_id)
            headers["x-session-id"] = trace_id  # routers keep a trace on one replica by it
        call = EpisodeRequest(request.method, route, headers, await request.body(), is_turn)
        calling = asyncio.create_task(self.episode.call_model(call))
        disconnect = asyncio.ensure_future(request.receive())
        try:
            await asyncio.wait((calling, disconnect), return_when=asyncio.FIRST_COMPLETED)
            if not calling.done():
                return Response(status_code=499)
            if is_turn and calling.result().good:
                self.turns[trace_id] += 1
            return to_response(calling.result())
        finally:
            calling.cancel()
            disconnect.cancel()


class _ModelRelay:
    """Holds an environment's shared servers, and the model endpoint that its episodes call."""

    def __init__(self, env: Any) -> None:
        self._players: dict[str, _Player] = {}
        self._free_routes: list[str] = []
        self._url: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(self._serve(env))

    async def url(self) -> str:
        """Wait until the servers have started, and return the endpoint's URL."""
        return await shield(self._url)

    @contextlib.contextmanager
    def route_to(self, player: _Player) -> Iterator[str]:
        """Yield a secret path that leads to this episode.

        verifiers keeps a client for each URL, so the paths of finished episodes are used again.
        """
        route = self._free_routes.pop() if self._free_routes else secrets.token_hex(16)
        self._players[route] = player
        try:
            yield route
        finally:
            del self._players[route]
        self._free_routes.append(route)

    async def _serve(self, env: Any) -> None:
        async with contextlib.AsyncExitStack() as stack:
            try:
                url = await stack.enter_async_context(serving(self._respond, 0))
                await stack.enter_async_context(env.serving())
            except Exception as error:  # noqa: BLE001  the waiting episodes report it
                self._url.set_exception(error)
            else:
                self._url.set_result(url)
                await asyncio.Event().wait()

    async def _respond(self, scope: Any, receive: Any, send: Any) -> None:
        route, _, path = scope["path"].removeprefix("/").partition("/")
        if (player := self._players.get(route)) is None:
            response = Response("The episode is over.", 410)
        else:
            response = await player.respond(Request(scope, receive), f"/{path}")
        await response(scope, receive, send)
