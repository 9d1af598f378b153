"""The log of tool effects that really happened, which is kept outside every snapshot.

A restore rolls sessions back, but not this file. So the file shows afterwards which effects were
applied, and how often.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from attrs import frozen

from quiesce.demo.events import EventLog, Follow
from quiesce.fsm.ports import strict
from quiesce.participants.gym.protocol import wire


@frozen(kw_only=True)
class Effect:
    """One applied effect.

    Attributes:
        turn: 0 for the seed of a session, and 1, 2, ... for its steps.
        parent: The token of the session's previous effect, or "" for a seed.
        token: A unique id, which differs even when the same call is applied again.
    """

    kind: Literal["seed", "step"]
    rollout: str
    run: str
    lineage: str
    request: str
    turn: int
    parent: str
    token: str


class EffectLog(EventLog):
    def record(self, kind: Any, headers: Mapping[str, str], turn: int, parent: str) -> str:
        """Log one effect of a request with these headers, and return its token."""
        # For a server without a codec, the id has a suffix per history, as in `p1_g0.5e2c81aa`.
        rollout, _, _ = headers[wire.ROLLOUT].partition(".")
        effect = Effect(
            kind=kind,
            rollout=rollout,
            run=headers.get(wire.RUN, ""),
            lineage=headers.get(wire.LINEAGE, ""),
            request=headers.get(wire.REQUEST, ""),
            turn=turn,
            parent=parent,
            token=secrets.token_hex(12),
        )
        self.append(strict.write(effect))
        return effect.token


def read_effects(path: Path) -> tuple[Effect, ...]:
    """Return all effects in log order. Raises `strict.BadInput` naming a bad line."""
    return tuple(
        strict.read(Effect, data, f"{path.name}, line {number}")
        for number, data in enumerate(Follow(path).new(), start=1)
    )
