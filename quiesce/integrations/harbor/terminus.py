"""Runs Harbor's Terminus-2 as the function of a `TerminalAgent`."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from harbor.agents.terminus_2 import Terminus2
from harbor.llms.base import ContextLengthExceededError, OutputLengthExceededError
from harbor.models.agent.context import AgentContext
from harbor.models.task.config import EnvironmentConfig
from harbor.models.trial.paths import TrialPaths

from quiesce.integrations.harbor.environment import CommandEnvironment
from quiesce.replay.steps import context_outside_runs
from quiesce.sandboxes.backends.port import ExecRequest, ExecResult
from quiesce.sandboxes.terminal.client import Terminal


class _TerminalEnvironment(CommandEnvironment):
    def __init__(self, terminal: Terminal, logs: Path) -> None:
        super().__init__(logs, "task", "rollout", TrialPaths(logs), EnvironmentConfig())
        self._terminal, self.default_user = terminal, terminal._user

    async def _run(self, request: ExecRequest) -> ExecResult:
        return await self._terminal._run(request)


async def run_terminus(
    options: Mapping[str, Any], task: Mapping[str, Any], terminal: Terminal
) -> None:
    """Let Terminus-2 work on the task's instruction. Its own log files are discarded."""
    with context_outside_runs().run(tempfile.TemporaryDirectory, prefix="quiesce-") as logs:
        agent = Terminus2(logs_dir=Path(logs), **{"record_terminal_session": False, **options})
        environment = _TerminalEnvironment(terminal, Path(logs))
        await environment.start(force_build=False)
        await agent.setup(environment)
        # Harbor grades a trial that ends with one of these.
        with contextlib.suppress(ContextLengthExceededError, OutputLengthExceededError):
            await agent.run(task["instruction"], environment, AgentContext())
