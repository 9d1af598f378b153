"""Environments that the tests of forks and of going back share."""

from __future__ import annotations

import copy
import itertools
import random

from tests.recovery.job import Transcript

TASK = {"say": "anything"}
REPLAYED = {"codec": None, "mode": "replay", "reads": ()}


class Stamping(Transcript):
    """A tool that replay cannot rebuild, so it can only be forked by copying its state."""

    stamps = itertools.count()

    async def add(self, request):
        self.mark = next(self.stamps)
        return await super().add(request)


class Drawing(Transcript):
    async def add(self, request):
        own = copy.copy(self)  # Calls of different sessions interleave in `add`.
        own.mark = random.random()
        return await Transcript.add(own, request)


def members(rows, group):
    return [row for row in rows.values() if row["group"] == group]
