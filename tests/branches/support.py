"""Environments and a job that the tests of forks and of going back share."""

from __future__ import annotations

import copy
import itertools
import random

from tests.branches.job import ForkableJob
from tests.recovery.job import Transcript

TASK = {"say": "anything"}
REPLAYED = {"codec": None, "mode": "replay", "reads": ()}
SAVED_TURNS = 4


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


def job_with(tools, root, *arguments, **options):
    return type("Special", (ForkableJob,), {"environment": tools})(root, *arguments, **options)


def members(rows, group):
    return [row for row in rows.values() if row["group"] == group]


class Fixed(ForkableJob):
    """A job whose loop sends different prompts from turn `changed_from` on."""

    changed_from = ForkableJob.turns

    def prompt(self, turn, answers):
        return "changed" * (turn >= self.changed_from), super().prompt(turn, answers)

    async def saved(self, turns=SAVED_TURNS) -> dict[str, list[int]]:
        """Run the job, save a snapshot, and return the tokens of each rollout in it."""
        await self.until_turn(turns - 1)
        await self.save()
        rl = self.trainer.rl
        names = [entry.rollout_id for entry in rl.ledger.entries()]
        found = [await self.trainer.does(rl.history(name)) for name in names]
        return {h.rollout_id: [row["token_ids"][0] for row in h.rows.values()] for h in found}

    async def kept_turns(self, saved) -> set[int]:
        rows = await self.trained()
        assert all(row["token_ids"] == row["tokens"] for row in rows.values())
        assert rows.keys() == saved.keys()
        return {len(set(saved[name]) & set(row["tokens"])) for name, row in rows.items()}
