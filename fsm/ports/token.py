"""The token that passes a restore from the process that began it to another one (R8)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Self

from attrs import frozen

from quiesce.fsm.ports.store import Fence
from quiesce.util import strict


@frozen(kw_only=True)
class RestoreToken:
    """A half-done restore for another process to finish: state is loaded, but not yet in use.

    `Engine.restore(until="gym_restored")` returns it. Send it by pickle or `to_json`, and pass it
    to `Engine.restore` in the other process. It can be used again only if that process crashed
    before it activated anything (R8).

    Attributes:
        fence: The restore's fencing token.
        label: The restore's name in logs.
        snapshot: The snapshot's id, or None if the job starts without one.
        formats: The format version of each participant of the first process.
        told: The participants that were asked to hold.
        holding: The participants that confirmed their hold.
        facts: What their hooks returned, including facts that are only for this restore.
        left_s: The seconds left for the remaining reads, counted from the takeover.
    """

    fence: Fence
    label: str
    snapshot: str | None
    formats: dict[str, int]
    told: tuple[str, ...]
    holding: tuple[str, ...]
    facts: dict[str, dict[str, Any]]
    left_s: float
    schema_version: int = 1

    def to_json(self) -> str:
        """Return the token as JSON. Tuples become lists.

        Raises:
            ValueError: A value that a participant's hook returned cannot be written as JSON.
        """
        return strict.encoded(strict.write(self), "the restore token")

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Parse the output of `to_json`.

        Raises:
            ValueError: The text is not a valid token. The message names every bad key.
        """
        token = strict.read(cls, json.loads(text), "the restore token")
        if token.schema_version != 1:
            raise strict.BadInput(
                "the restore token",
                [
                    f"its format version is {token.schema_version}, but this release reads only "
                    "1. Use the same quiesce release in both processes"
                ],
            )
        return token

    def check(self, formats: Mapping[str, int]) -> None:
        """Raise ValueError unless this engine has the same participants as the token's issuer.

        `formats` is each participant's snapshot format version, by name.
        """
        if self.formats == formats:
            return
        raise ValueError(
            f"the restore began with participants {self.formats}, but this engine has "
            f"{dict(formats)}. Give both engines the same ones, using `Elsewhere` for a "
            "participant in another process"
        )
