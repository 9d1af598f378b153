"""The demo's lake, with a log of its effects that no restore rolls back."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

from quiesce.demo.lake import ROLLOUT_HEADER, Lake
from tests.assembled.events import EffectLog

MIN_TURNS = 12
MAX_TURNS = 20


def turns_of(seed: int, least: int = MIN_TURNS, most: int = MAX_TURNS) -> int:
    """Return the number of turns of the rollout with this seed."""
    digest = hashlib.sha256(f"turns {seed}".encode()).digest()
    return least + digest[0] % (most - least + 1)


class LoggingLake(Lake):
    """Each session also holds the token of its last effect, which ends up in its result."""

    def __init__(self, effects: Path) -> None:
        super().__init__()
        self._log = EffectLog(effects)
        self._tokens: dict[str, str] = {}

    def apply(self, operation: str, body: dict[str, Any], headers: Any) -> dict[str, Any]:
        rollout_id = headers[ROLLOUT_HEADER]
        if operation == "seed":
            body = {"turns": turns_of(body["seed"]), **body}
            self._tokens[rollout_id] = ""
        response = super().apply(operation, body, headers)
        parent = self._tokens[rollout_id]
        if operation == "verify":
            return {**response, "token": parent}
        self._tokens[rollout_id] = self._log.record(operation, headers, response["turn"], parent)
        return response

    def export_session(self, rollout_id: str) -> Any:
        state = super().export_session(rollout_id)
        return state and {**state, "token": self._tokens[rollout_id]}

    def import_session(self, rollout_id: str, state: Any) -> None:
        super().import_session(rollout_id, state)
        self._tokens[rollout_id] = state["token"]
