"""The keys of the dictionaries that a `Job` takes, for type checkers and editors."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypedDict

from quiesce.fsm.ports.config import Drain, Duration, ReleaseAt, Straggler
from quiesce.participants.gym.protocol.wire import Isolation, ResumeMethod
from quiesce.servers.policy.model_servers import Known, PauseRoutes
from quiesce.servers.policy.options import TokenMode, Tokens
from quiesce.servers.runs.options import Mode
from quiesce.util.parsing import suggestion


class ConfigOptions(TypedDict, total=False):
    """The keys of `Config` that a job should change."""

    snapshot_attempt_interval_s: Duration | None
    max_lost_share: float
    max_backoff_s: Duration
    prepare_timeout_s: Duration
    commit_timeout_s: Duration
    cut_timeout_s: Duration
    seal_timeout_s: Duration
    hold_after_seal_s: Duration
    resume_timeout_s: Duration
    resume_attempts: int
    restore_timeout_s: Duration
    lease_s: Duration
    renew_every_s: Duration
    drain: Drain
    release_at: ReleaseAt
    straggler: Straggler
    keep_latest: int
    max_consecutive_failures: int


class PolicyOptions(TypedDict, total=False):
    """The arguments of `PolicyServer` that a job leaves to you."""

    policy_version: int
    tokens: Tokens
    token_mode: TokenMode
    pause_routes: Known | PauseRoutes | None
    model_servers: Sequence[str]
    reset_cache: bool
    versioned_fields: Mapping[str, str] | None
    keep_fields: Iterable[str]
    model_name: str | None
    check_logprobs: bool


class AgentOptions(TypedDict, total=False):
    """The arguments of `AgentServer`, or of a `CommandAgent`'s `ProgramServer`, that are yours.

    Attributes:
        call_retries: Whether a call to a busy or failing server is sent again.
    """

    call_retries: bool

    mode: Mode
    isolation: Isolation
    write_ahead: bool
    record_requests: bool
    fast_restore: bool
    allow_uncaptured: bool

    env: Mapping[str, Any] | None
    files: Mapping[str, str] | None
    resume: ResumeMethod | Sequence[ResumeMethod]
    max_turns: int | None
    max_tokens: int | None
    max_active_s: float | Callable[[Mapping[str, Any]], float | None] | None
    keep_save_points: Path | str | None
    random_names: str | Sequence[str]
    helper_commands: str | Sequence[str]
    door_host: str
    door_port: int
    scratch: Path | str | None


# For each server: its module, and arguments that can be accepted without importing that.
_SERVERS: Mapping[str, tuple[str, Collection[str]]] = {
    "PolicyServer": ("quiesce.servers.policy.server", PolicyOptions.__optional_keys__),
    "AgentServer": (
        "quiesce.servers.agent.server",
        {
            "mode",
            "isolation",
            "write_ahead",
            "record_requests",
            "fast_restore",
            "allow_uncaptured",
        },
    ),
    "ProgramServer": ("quiesce.sandboxes.program.server", ()),
}


def check_keys(name: str, options: Mapping[str, object], server: str, *others: str) -> None:
    """Raise ValueError for a key that is neither an argument of the named class nor in `others`."""
    module, usual = _SERVERS[server]
    if set(options) <= {*usual, *others}:
        return
    arguments = inspect.signature(getattr(importlib.import_module(module), server)).parameters
    known = [*arguments, *others]
    for key in options:
        if key not in known:
            raise ValueError(
                f"{name} has the unknown key {key!r}{suggestion(key, known)}. Its keys are "
                f"arguments of {server}."
            )
