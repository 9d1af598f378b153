"""Whose fault a sandbox's failure is, and what a start, a save and a stop do about one."""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import Awaitable

from attrs import evolve

from quiesce.sandboxes.backends.port import (
    Launch,
    Program,
    Sandbox,
    SandboxDied,
    SandboxError,
    State,
)
from quiesce.storage.disk.contents import Contents
from quiesce.util.json_values import as_json
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.sandbox")

REGISTRY_PAUSES_S = (5.0, 15.0, 40.0, *[60.0] * 29)
UNUSABLE_FOR_S = 600.0  # A build step may have failed only because a package mirror was down.
SAVE_TIMEOUT_S = 900.0  # A rollout waits for its save point, so a copy that hangs must time out.
MAX_IDLE_S = 60.0  # the longest wait for the model that is repeated for background processes

# Engines exit with one status for all of these. The words are theirs, or the registry's error code.
_HOST = re.compile(
    r"no space left on device|disk quota exceeded|(incorrect|invalid) username", re.IGNORECASE
)
_BUILD_STEP = re.compile(
    r'building at STEP "RUN|did not complete successfully|returned a non-zero code'
)
_REGISTRY_BUSY = re.compile(
    r"too ?many ?requests|(status|code|registry):? (429|5\d\d)\b|service unavailable|bad gateway"
    r"|pinging container registry|dial tcp|connection reset|unexpected EOF"
    r"|(i/o|handshake) timeout|Client\.Timeout|deadline exceeded",
    re.IGNORECASE,
)
# Podman gives local images the registry "localhost", and looks for a missing one there.
_LOCAL_NAME = re.compile(r"https?://localhost/v2/")
# Registries deny access to a repository that does not exist.
_NO_IMAGE = re.compile(
    r"(manifest|name) unknown|not found|(access|resource is) denied|denied:|unauthorized"
    r"|403 \(?Forbidden|invalid reference|must be lowercase|short-name"
    r"|no (matching manifest|image found)",
    re.IGNORECASE,
)


class NoResponse(SandboxError):
    """The sandbox is alive, but a command in it gave no result."""


class SandboxCrashed(SandboxError):
    """The agent has destroyed its sandbox."""

    def __init__(self, death: SandboxError) -> None:
        super().__init__(
            "The agent's commands destroyed its sandbox, and did so again in a new one. They may "
            f"exceed its limit on memory or processes. The error was: {death}"
        )


class UnusableImage(SandboxError):
    """A task's image does not exist, does not build, or has invalid settings."""


class RegistryUnavailable(SandboxError):
    """A registry is unreachable or has limited the rate of pulls."""


class HostUnusable(SandboxError):
    """No sandbox can start until a person has repaired the host or its container engine."""


DEATHS = (SandboxDied, NoResponse)


@functools.cache
def warn_once(message: str) -> None:
    """Log a warning that each start of a sandbox would otherwise repeat."""
    log.warning("%s", message)


def image_error(error: SandboxError, what: str, *, is_build: bool = False) -> SandboxError:
    """Classify a working engine's failure to pull or build `what`."""
    output = str(error)
    kind = SandboxError
    if isinstance(error, HostUnusable) or _HOST.search(output):
        kind = HostUnusable
    elif _BUILD_STEP.search(output) or _LOCAL_NAME.search(output):
        kind = UnusableImage
    elif _REGISTRY_BUSY.search(output):
        kind = RegistryUnavailable
    elif is_build or _NO_IMAGE.search(output):
        kind = UnusableImage
    return kind(f"Cannot {'build' if is_build else 'pull'} {what}. {output}")


def shared_for_s(kind: type[SandboxError]) -> float:
    """Return for how long other rollouts get an image's failure, instead of trying themselves."""
    return {UnusableImage: UNUSABLE_FOR_S, RegistryUnavailable: REGISTRY_PAUSES_S[0]}.get(kind, 0)


async def start_sandbox(
    sandbox: Sandbox, launch: Launch, state: State | None, contents: Contents
) -> Program:
    """Start a sandbox, and wait for its image's registry if that is unavailable."""
    pauses_s = iter(REGISTRY_PAUSES_S)
    while True:
        try:
            return await sandbox.start(launch, state, contents)
        except (UnusableImage, ValueError) as error:
            # The rollout's own failure is held back until another rollout has succeeded.
            warn_once(f"A task's sandbox cannot start. {error}")
            raise UnusableImage(str(error)) from error
        except RegistryUnavailable as error:
            if (pause_s := next(pauses_s, None)) is None:
                raise
            log.warning("A sandbox did not start. Retrying in %g s. %s", pause_s, error)
        await shield(sandbox.stop(launch.name))
        await asyncio.sleep(pause_s)


async def saved_state(save: Awaitable[State]) -> State:
    """Wait for a sandbox's save, and return its state as a restore will read it."""
    try:
        async with asyncio.timeout(SAVE_TIMEOUT_S) as limit:
            state = await save
    except TimeoutError:
        if limit.expired():
            raise SandboxError(f"the copy took more than {SAVE_TIMEOUT_S:g} s") from None
        raise
    return evolve(state, value=as_json(state.value, "state"), contents=frozenset(state.contents))


async def stop_sandbox(sandbox: Sandbox, name: str) -> None:
    """Remove a sandbox. A failure is only logged, because it must not lose a rollout's result."""
    try:
        await sandbox.stop(name)
    except Exception as error:  # noqa: BLE001  the sandbox may be user code
        log.warning("Could not stop the sandbox %s, so it may be left behind: %r", name, error)
