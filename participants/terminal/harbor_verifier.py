"""Runs the verifier of a Harbor task, and reads its rewards. Harbor itself is not needed."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.participants.sandbox.port import ExecRequest
from quiesce.participants.terminal import commands
from quiesce.participants.terminal.commands import ROOT, CopyFailed, Exec
from quiesce.participants.terminal.harbor_tasks import FOLDER_FIELD, config_of, resolved

log = logger("quiesce.sandbox")

OUTPUT_CHARS = 4000
_INSTALL_TESTS = (
    f"{commands.UNPACK_FOLDER} && chmod +x /tests/test.sh && mkdir -p /logs/verifier && "
    "chmod 777 /logs/verifier && rm -f /logs/verifier/reward.json /logs/verifier/reward.txt"
)
_READ_REWARD = 'cat "$1/reward.json" 2>/dev/null || cat "$1/reward.txt"'


async def verify(
    place: AbstractAsyncContextManager[Exec], task: Mapping[str, Any]
) -> dict[str, Any]:
    """Run a task's tests in the sandbox that `place` yields, and return the rollout's result.

    If they give no reward, it is 0, because the agent may have broken them. Playing the rollout
    again would let it escape a bad reward.
    """
    config, output = config_of(task).verifier, ""
    tests = await to_daemon(commands.packed, Path(task[FOLDER_FIELD], "tests"))
    request = ExecRequest(
        commands.bash("/tests/test.sh 2>&1"), env=resolved(config.env), user=config.user_name,
        timeout_s=config.timeout_sec or 600.0,
    )  # fmt: skip
    try:
        async with place as run:
            await commands.copy(run, _INSTALL_TESTS, "/tests", tests, user=ROOT)
            ended = await run(request)
            output = ended.stdout.decode(errors="replace")[-OUTPUT_CHARS:]
            if ended.timed_out:
                raise _NoReward(f"The tests took more than {request.timeout_s:g} s.")
            result = _rewards(await commands.copy(run, _READ_REWARD, "/logs/verifier", user=ROOT))
    except (CopyFailed, _NoReward) as error:
        log.warning("The verifier of %s gave no reward, so it is 0. %s", task[FOLDER_FIELD], error)
        result = {"reward": 0.0, "verifier_error": str(error)}
    return {**result, "verifier_output": output}


class _NoReward(Exception):
    """A verifier ran, but gave no valid reward."""


def _rewards(text: bytes) -> dict[str, Any]:
    """Parse a reward file. Of several values, only one named "reward" is the rollout's reward."""
    try:
        named = json.loads(text) if text.lstrip().startswith(b"{") else {"reward": text}
        values = {name: float(value) for name, value in named.items()}
    except (ValueError, TypeError, OverflowError):
        values = {}
    if not values or not all(map(math.isfinite, values.values())):
        raise _NoReward(
            f"The reward file contains {text[:80]!r}, which is not a finite number or a JSON "
            "object of such numbers."
        )
    if len(values) == 1:
        return {"reward": next(iter(values.values()))}
    return {"rewards": values} | ({"reward": values["reward"]} if "reward" in values else {})
