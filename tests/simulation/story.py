"""What happened in one case, and what the oracle found."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

from attrs import define, field


def now_s() -> float:
    return asyncio.get_running_loop().time()


@define
class Story:
    """The record of a case.

    Attributes:
        failures: The detail of the first violation of each kind.
        expected: The names of the known faults that explain further violations.
        limits: How often the case ran into each documented limitation.
        counts: How often the case exercised each kind of event or operation.
    """

    seed: int
    lines: list[str] = field(factory=list)
    failures: dict[str, str] = field(factory=dict)
    expected: set[str] = field(factory=set)
    limits: Counter[str] = field(factory=Counter)
    counts: Counter[str] = field(factory=Counter)
    is_over: bool = False

    def tell(self, text: str) -> None:
        if not self.is_over:
            # A program also logs before its event loop starts.
            when = f"{now_s():.3f}" if asyncio._get_running_loop() else ""
            self.lines.append(f"{when:>9} {text}")

    def fail(self, kind: str, detail: object) -> None:
        if not self.is_over:
            self.tell(f"FAIL {kind}: {detail}")
            self.failures.setdefault(kind, str(detail))

    def meet_limit(self, kind: str, detail: object) -> None:
        self.tell(f"LIMIT {kind}: {detail}")
        self.limits[kind] += 1

    def duration_s(self, most_s: float, *key: object) -> float:
        """Return a duration that depends only on the seed and key, so shrinking preserves it."""
        return most_s * random.Random(repr((self.seed, key))).uniform(0.25, 1)
