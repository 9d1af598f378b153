"""The settings of a run. They are stored in the run's folder, for `quiesce fork`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx
import msgspec
from attrs import asdict, evolve, field, frozen

from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent
from quiesce.jobs.checks.capacity import Capacity
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.loaded_code import CodeVersion
from quiesce.jobs.launching.servers import ServerSpec, model_urls, server_specs
from quiesce.jobs.launching.user_code import sources_of
from quiesce.jobs.tools import Tool
from quiesce.jobs.workers.hosted_api import NO_KEY
from quiesce.jobs.workers.users_keys import DEFAULT_KEY, users_value
from quiesce.jobs.workers.variables import BASE_URL, ModelAccess, openai_url
from quiesce.models.sampling import checked_sampling
from quiesce.models.trained_models import TrainedModels
from quiesce.participants.gym.protocol.placement import service_of
from quiesce.participants.gym.protocol.wire import TERMINAL
from quiesce.replay.thread_clock import ClockKind
from quiesce.sandboxes.terminal.options import SandboxKind
from quiesce.storage.disk.line_file import write_atomically
from quiesce.util.secrets import redacted_url

FILE, FORMAT = "run.json", 1
SANDBOX = "sandbox"  # what --forkable calls the sandbox of an agent
MODEL = "model"
TOOL = "tool"


@frozen(kw_only=True)
class BatchSettings:
    """The options of `quiesce run` that can change a result. docs/guide/run.md explains them.

    Attributes:
        moved: `MODEL` and `TOOL`, if such a server has had several addresses in this folder. A
            recording does not say which of them has answered.
        pass_reward: That of the last start, for a report on a run that has no summary yet.
        private_paths: The task files and the output folder, which no sandbox sees.
    """

    models: tuple[str, ...] = ()
    model_name: str | None = None
    trained_models: tuple[str, ...] = ()
    sampling: dict[str, float] = field(factory=dict)
    agent: str | None = None
    agent_arguments: dict[str, str] = field(factory=dict)
    tools: dict[str, str] = field(factory=dict)
    tool_modes: dict[str, str] = field(factory=dict)
    forkable: tuple[str, ...] = ()
    parallel_calls: tuple[str, ...] = ()
    reads: tuple[tuple[str, str], ...] = ()
    command: str | None = None
    image: str | None = None
    sandbox: SandboxKind | None = None
    reexecute: bool = False
    clean_copy: tuple[str, ...] = ()
    reward_key: tuple[str, ...] = ()
    verifier_error_reward: float = 0.0
    check: str | None = None
    check_timeout_s: float = 600.0
    read_only: tuple[str, ...] = ()
    env: dict[str, str] = field(factory=dict)
    max_turns: int | None = None
    timeout_s: float | None = None
    samples: int = 1
    failed_reward: float | None = None
    pass_reward: float | None = None
    token_ids: bool = False
    api_key_env: str | None = None
    openai_base_url: str | None = None
    fast_restore: bool = False
    clock: ClockKind = "active"
    no_call_retries: bool = False
    moved: tuple[str, ...] = ()
    private_paths: tuple[str, ...] = ()

    def specs(self, workers: int, *, rescores: bool = False) -> list[ServerSpec]:
        """Return the specs of the servers to start. With `rescores`, they refuse new turns.

        Raises:
            ValueError: The settings do not fit together.
        """
        agent_options = {"call_retries": not self.no_call_retries}
        if self.fast_restore:
            agent_options["fast_restore"] = True
            if self.command is not None:
                raise ValueError("--fast-restore applies only to --agent. Leave it out.")
        tokens = "wanted" if self.token_ids and not rescores else "given"
        specs = server_specs(
            agent=self._agent(), model=self.models, tools=self._tools(), workers=workers,
            api_key=self.api_key(), timeout_s=self.timeout_s, clock=self.clock,
            trained_models=self.trained().names, sampling=checked_sampling(self.sampling),
            agent_options=agent_options, max_turns=self.max_turns,
            policy_options={
                "tokens": tokens, "model_name": self.model_name, "_refuses_turns": rescores
            },
            waits_for_start=False, agent_arguments=self.agent_arguments,
        )  # fmt: skip
        if self.command is None and self.openai_base_url is None and self._has_other_server():
            raise ValueError(
                f"{BASE_URL} ({redacted_url(users_value(BASE_URL))}) is another server than "
                "--model, so a client without a base_url could mean either. If it is a judge's, "
                "pass --openai-base-url keep. If it should call --model, pass --openai-base-url "
                "replace."
            )
        private = tuple(map(Path, self.private_paths))
        return [evolve(self._with_model(spec), private_paths=private) for spec in specs]

    def _with_model(self, spec: ServerSpec) -> ServerSpec:
        """Add the settings that point a server's `AsyncOpenAI()` at the policy, if it should.

        Servers that run verifiers get none, or the policy would grade itself. A tool may be a
        judge too, so it keeps a URL that the user has set.
        """
        runs_function = spec.kind == "agent" and self.command is None
        is_tool = spec.kind == "resource" and service_of(spec.name) != TERMINAL
        if not (runs_function or is_tool):
            return spec
        has_other = self._has_other_server()
        if not has_other or (runs_function and self.openai_base_url == "replace"):
            spec = evolve(spec, environment={BASE_URL: self.openai_url()})
        urls = model_urls(self.models) + (["http://policy"] if runs_function else [])
        key = None
        if self.api_key_env or has_other:  # The other server's key is not sent to the model.
            key = self.api_key() or NO_KEY
        return evolve(spec, model_access=ModelAccess([*map(httpx.URL, urls)], key))

    def _has_other_server(self) -> bool:
        """Return whether the user's OPENAI_BASE_URL names another server than the model's."""
        url = users_value(BASE_URL)
        own, *models = (
            root.lower().replace("//localhost", "//127.0.0.1")
            for root in (*_roots((url,)), *model_urls(self.models))
        )
        return bool(url) and own not in models

    def code_version(self, folder: Path) -> CodeVersion:
        """Return the version of the code of the agent, its tools and its check."""
        apps = [app for app in self.tools.values() if "://" not in app]
        command_lines = filter(None, [self.command, self.check])
        return CodeVersion(sources_of(filter(None, [self.agent, *apps]), command_lines), folder)

    def trained(self) -> TrainedModels:
        return TrainedModels.of(self.trained_models or None)

    def capacity(self, concurrency: int, workers: int, *, is_local: bool) -> Capacity:
        """Return how many rollouts of this agent can play at once."""
        return Capacity(self._agent(), concurrency, workers, is_local=is_local)

    def openai_url(self) -> str:
        return openai_url(self.models[0])

    def api_key(self) -> str | None:
        """Return the API key. Raises ValueError if the --api-key-env variable is empty."""
        if self.api_key_env is None and self._has_other_server():
            return None  # OPENAI_API_KEY is for that server.
        key = users_value(self.api_key_env or DEFAULT_KEY)
        if self.api_key_env and not key:
            # The name is not repeated, because people paste the key itself here.
            raise ValueError(
                "--api-key-env takes the name of a variable that is set to the key. "
                "The given variable is unset or empty, and .env does not set it."
            )
        return key or None

    def moved_since(self, earlier: BatchSettings) -> tuple[str, ...]:
        """Return `moved` for a folder that had the settings `earlier`, and now gets these."""
        now = self._without_secrets()
        moved = {*self.moved, *earlier.moved}
        if _roots(now.models) != _roots(earlier.models):
            moved.add(MODEL)
        if now.tools != earlier.tools:
            moved.add(TOOL)
        return tuple(sorted(moved))

    def write(self, folder: Path) -> None:
        """Write the settings without passwords, and without the values of environment variables."""
        record = {"format": FORMAT, **asdict(self._without_secrets())}
        if earlier := self.read(folder):
            record["moved"] = self.moved_since(earlier)
        write_atomically(folder / FILE, [msgspec.json.format(msgspec.json.encode(record)), b"\n"])

    @classmethod
    def read(cls, folder: Path) -> BatchSettings | None:
        """Return the settings of the run in this folder, if there is one. Raises JobError."""
        try:
            record = msgspec.json.decode((folder / FILE).read_bytes(), type=dict[str, Any])
            if record.pop("format", None) != FORMAT:
                raise ValueError("another release of quiesce wrote it")
            return msgspec.convert(record, cls)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except ValueError as error:
            raise JobError(f"Cannot read {folder / FILE}: {error}. Use another folder.") from None

    def _without_secrets(self) -> BatchSettings:
        """Return a copy with credentials in URLs and the values of environment variables masked."""
        return evolve(
            self,
            models=tuple(map(redacted_url, self.models)),
            tools={redacted_url(name): redacted_url(app) for name, app in self.tools.items()},
            tool_modes={redacted_url(name): mode for name, mode in self.tool_modes.items()},
            forkable=tuple(map(redacted_url, self.forkable)),
            parallel_calls=tuple(map(redacted_url, self.parallel_calls)),
            reads=tuple((redacted_url(name), path) for name, path in self.reads),
            env=dict.fromkeys(self.env, "***"),
        )

    @property
    def has_sandbox(self) -> bool:
        return bool(self.image or self.sandbox)

    def _agent(self) -> Agent:
        """Return the agent that the options name. Raises ValueError if they conflict."""
        if (self.agent is None) == (self.command is None):
            raise ValueError("Give either --agent MODULE:FUNCTION, or --command with --image.")
        if (self.reexecute and not self.agent) or (
            (self.reexecute or self.clean_copy) and not self.has_sandbox
        ):
            raise ValueError(
                "--reexecute and --clean-copy need --image or a folder of Harbor tasks. "
                "--reexecute also needs --agent."
            )
        if (self.reward_key or self.verifier_error_reward) and (self.image or not self.sandbox):
            raise ValueError(
                "--reward-key and --verifier-error-reward apply only to a folder of Harbor tasks."
            )
        if self.agent is not None:
            if self.check or self.read_only or self.env:
                flags = "--check, --read-only and --env"
                raise ValueError(f"{flags} can be used only with --command, not with --agent.")
            if not self.has_sandbox:
                return self.agent
            return TerminalAgent(
                self.agent, image=self.image, sandbox=self.sandbox, reexecute=self.reexecute,
                forkable=SANDBOX in self.forkable, clean_copy=self.clean_copy,
                reward_key=self.reward_key, verifier_error_reward=self.verifier_error_reward,
            )  # fmt: skip
        if self.agent_arguments:
            raise ValueError("--agent-arg applies only to --agent. Write it into the --command.")
        if not self.has_sandbox:
            raise ValueError(
                "--command needs --image, a folder of initial files or a container image."
            )
        return CommandAgent(
            self.command or "", image=self.image, check=self.check, read_only=self.read_only,
            check_timeout_s=self.check_timeout_s, sandbox=self.sandbox, clean_copy=self.clean_copy,
            forkable=SANDBOX in self.forkable, reward_key=self.reward_key,
            verifier_error_reward=self.verifier_error_reward,
            options={"env": self.env, "max_active_s": self.timeout_s},
        )  # fmt: skip

    def _tools(self) -> dict[str, Tool]:
        """Build a `Tool` for each --tool option. Raises ValueError for an unknown tool name."""
        forkable = {*self.forkable} - ({SANDBOX} if self.has_sandbox else set())
        parallel = (choice.removesuffix("=off") for choice in self.parallel_calls)
        named = {*self.tool_modes, *forkable, *parallel, *dict(self.reads)}
        if unknown := named - self.tools.keys():
            raise ValueError(
                f"There is no tool {min(unknown)}, but another option names it. Add it with --tool."
            )
        tools = {}
        for name, target in self.tools.items():
            mode: Any = self.tool_modes.get(name)
            tool = Tool(url=target) if "://" in target else Tool(target)
            tools[name] = evolve(
                tool,
                mode=mode,
                forkable=name in self.forkable,
                parallel_calls=f"{name}=off" not in self.parallel_calls,
                reads=[path for tool_name, path in self.reads if tool_name == name],
            )
        return tools


def _roots(urls: tuple[str, ...]) -> set[str]:
    return {url.rstrip("/").removesuffix("/v1") for url in urls}
