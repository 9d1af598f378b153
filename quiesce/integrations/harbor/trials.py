"""The environments for `harbor run -e`, whose trials continue after `harbor job resume`.

Harbor gives an environment no access to its trial's agent, and does not remember plugins when it
resumes a job. So importing this module wraps `Trial.run`, for trials with these environments only.
"""

from __future__ import annotations

import functools
import hashlib
import json
import secrets
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import urlsplit

import msgspec
from harbor.agents.terminus_2 import Terminus2
from harbor.environments.base import SandboxBuildFailedError
from harbor.environments.capabilities import (
    EnvironmentCapabilities,
    EnvironmentResourceCapabilities,
)
from harbor.environments.options import EnvironmentOptions
from harbor.trial.errors import AgentTimeoutError
from harbor.trial.trial import Trial

from quiesce.integrations.harbor.environment import CommandEnvironment
from quiesce.integrations.harbor.models import recording
from quiesce.integrations.harbor.recorder import RetryTrial, TrialRecorder
from quiesce.local import LocalJob, play
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    ExecRequest,
    ExecResult,
    Launch,
    SandboxError,
)
from quiesce.sandboxes.backends.scratch import LockedFolder, Scratch
from quiesce.sandboxes.terminal.harbor_tasks import (
    NO_FILES,
    EnvironmentConfig,
    check_environment,
    digest_of,
    is_build_folder,
)
from quiesce.sandboxes.terminal.images import task_sandbox
from quiesce.sandboxes.terminal.options import SandboxKind
from quiesce.sandboxes.terminal.session import log
from quiesce.storage.disk.contents import Contents
from quiesce.util.daemons import to_daemon

MAX_ATTEMPTS = 4
FOLDER = ".quiesce"  # beside the job's folder, because a resume deletes unknown folders in it
_TRIAL_NAME = "trial"


def _describe(task: Mapping[str, Any]) -> tuple[Path, EnvironmentConfig]:
    return Path(task["folder"]), msgspec.convert(task, EnvironmentConfig)


@functools.cache
def _sandbox(kind: SandboxKind, *read_only: str) -> CommandSandbox:
    return task_sandbox(kind, _describe, read_only=read_only)


class SandboxOptions(EnvironmentOptions):  # type: ignore[misc]
    """The options for `--ek`. `read_only` lists host folders, such as an agent's installation."""

    read_only: tuple[str, ...] = ()


class ContainerEnvironment(CommandEnvironment):
    """A Podman or Docker container. A resume runs its commands again, and checks their output."""

    kind: ClassVar[SandboxKind] = "container"
    options_model = SandboxOptions
    recorder: TrialRecorder | None = None  # a separate verifier's environment has none
    refusal = ""  # why it must not start
    _name = ""

    @classmethod
    def preflight(cls, kwargs: dict[str, Any] | None = None) -> None:
        try:
            _sandbox(cls.kind, *cls.parse_options(kwargs).read_only)
        except SandboxError as error:
            raise SystemExit(f"quiesce {error}.") from None

    @property
    def _engine(self) -> CommandSandbox:
        return _sandbox(self.kind, *self.options.read_only)

    @property
    def capabilities(self) -> EnvironmentCapabilities:
        # Harbor turns "no-network" into an allowlist with the model's host.
        return EnvironmentCapabilities(
            disable_internet=True, network_allowlist=True, network_allowlist_hostnames=True,
            network_allowlist_ipv4_addresses=True,
        )  # fmt: skip

    @classmethod
    def resource_capabilities(cls) -> EnvironmentResourceCapabilities:
        return EnvironmentResourceCapabilities(
            cpu_limit=True, memory_limit=True, fractional_cpus=True
        )

    async def start(self, force_build: bool) -> None:
        config, folder = self.task_env_config, self.environment_dir.absolute()
        if not (self._enable_environment_dir_upload or is_build_folder(folder)):
            folder /= NO_FILES
        builds = force_build and (folder / "Dockerfile").exists()
        task = {
            "folder": str(folder), "docker_image": None if builds else config.docker_image,
            "workdir": config.workdir, "build_timeout_sec": config.build_timeout_sec,
            "cpus": self._effective_cpus, "memory_mb": self._effective_memory_mb,
            "allow_internet": self._network_is_public, "env": config.env,
        }  # fmt: skip
        try:
            check_environment(folder, config.docker_image)
            self._check_settings()
            if self.recorder:
                await self.recorder.start(self._engine, task)
            else:
                self._name = f"verifier-{secrets.token_hex(8)}"
                await self._engine.start(Launch(name=self._name, task=task), None, Contents())
        except (SandboxError, ValueError) as error:
            self.recorder = None
            raise SandboxBuildFailedError(str(error)) from error  # Harbor gives this no reward
        await super().start(force_build)

    def _check_settings(self) -> None:
        if self.refusal or self._host_mounts:
            raise SandboxError(
                self.refusal
                or "Mounts of host folders cannot be saved. Remove them from the trial's settings."
            )
        model_host = urlsplit(self.recorder.origin).hostname if self.recorder else None
        if others := set(self.network_policy.allowed_hosts) - {model_host}:
            raise SandboxError(
                f"The task's network policy allows {min(others)}, but quiesce can allow only the "
                'host of the agent\'s base URL. Set network_mode = "public".'
            )

    async def stop(self, delete: bool) -> None:  # noqa: ARG002
        await (self.recorder.stop() if self.recorder else self._engine.stop(self._name))

    async def _run(self, request: ExecRequest) -> ExecResult:
        if self.recorder:
            return await self.recorder.run(request)
        if not self._name:
            raise SandboxError("The trial's sandbox has not started.")
        return await self._engine.exec(self._name, request)


class DockerEnvironment(ContainerEnvironment):
    """A container on Docker, even if Podman is installed."""

    kind = "docker"


class GvisorEnvironment(ContainerEnvironment):
    """A gVisor sandbox. A resume restores its files and its processes, with their memory."""

    kind = "gvisor"


_run_unrecorded = Trial.run


async def _run_trial(trial: Any) -> Any:
    """Run a trial from where an unfinished one with the same settings has stopped."""
    if not isinstance(trial.agent_environment, ContainerEnvironment):
        return await _run_unrecorded(trial)
    claim = await to_daemon(_claim, trial)
    try:
        result = await _run_attempts(trial, claim.path)
        await to_daemon(claim.remove)
        return result
    finally:
        claim.release()


def _claim(trial: Any) -> LockedFolder:
    """Lock the folder of an unfinished trial with the same job, task and settings, or a new one.

    A resumed trial has a new name, and the attempts at one task are interchangeable.
    """
    config, job = trial.config, trial.config.trials_dir.resolve()
    settings = config.model_dump(mode="json", include={"job_id", "task", "agent", "environment"})
    files = digest_of(trial.task.task_dir, "task.toml", "instruction.md", "environment/**/*")
    key = hashlib.sha256(json.dumps([settings, files], sort_keys=True).encode()).hexdigest()[:24]
    scratch = Scratch(job.parent / FOLDER / job.name, key)
    for claim in scratch.abandoned():
        owner = claim.path / _TRIAL_NAME
        if owner.exists() and not (job / owner.read_text() / "result.json").exists():
            break
        claim.remove()  # its trial has a result, which must not be counted twice
    else:
        claim = scratch.claim(secrets.token_hex(8))
    (claim.path / _TRIAL_NAME).write_text(config.trial_name)
    return claim


async def _run_attempts(trial: Any, folder: Path) -> Any:
    """Run a trial, and continue it in a new `Trial` each time that its sandbox is lost."""
    hooks, config, why = trial._hooks, trial.config, ""
    for _ in range(MAX_ATTEMPTS):
        job = LocalJob(folder / "replies", list, record_requests=False, if_diverged="go_back")
        try:
            async with job.running():
                return await play(job, "trial", 0, functools.partial(_attempt, trial, folder))
        except* RetryTrial as failed:
            why = str(failed.exceptions[0])
        log.warning("%s continues in a new sandbox, because %s.", config.trial_name, why)
        await to_daemon(shutil.rmtree, trial.paths.trial_dir)
        trial = await Trial.create(config, trial_id=trial.id)
        trial._hooks = hooks
    trial.agent_environment.refusal = f"{MAX_ATTEMPTS} attempts failed, the last because {why}."
    return await _run_unrecorded(trial)


async def _attempt(trial: Any, folder: Path) -> Any:
    """Run a trial once with a recorder. Raises RetryTrial before any result is written."""
    recorder = TrialRecorder(trial.config.trial_name, folder / "sandbox")
    run_agent, finalize = trial._run_agent_phase, trial._finalize

    async def run_agent_in_time(*, timeout_sec: float | None, **options: Any) -> None:
        try:
            async with recorder.time_limit(timeout_sec):
                await run_agent(timeout_sec=None, **options)
        except TimeoutError as error:
            message = f"Agent execution timed out after {timeout_sec} seconds"
            raise AgentTimeoutError(message) from error

    async def finalize_unless_failed() -> None:
        if recorder.failure:
            raise RetryTrial(recorder.failure)
        await finalize()

    trial._run_agent_phase, trial._finalize = run_agent_in_time, finalize_unless_failed
    trial.agent_environment.recorder = recorder
    if trial.agent_environment.kind == "gvisor" and isinstance(trial.agent, Terminus2):
        # asciinema reads keys from /dev/tty. gVisor cannot open that, so no key would arrive.
        options = trial.agent.options
        trial.agent.options = options.model_copy(update={"record_terminal_session": False})
    async with recording(trial.agent, recorder):
        try:
            return await _run_unrecorded(trial)
        finally:
            await recorder.stop()


Trial.run = _run_trial
