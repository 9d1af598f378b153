"""A job whose rollouts are forked, or whose agent is changed across a restart."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from tests.harness.job import MODEL_S, ask
from tests.recovery import job as recovery
from tests.recovery.job import generate

PARENT = "p0_g0"
SAVED_TURNS = 4


class ForkableJob(recovery.Sampling):
    """A job whose model never repeats a reply, and whose tool returns all its session's inputs."""

    turns, concurrency = 6, 100
    changed_from = None  # From this turn on, the loop sends other prompts.

    def __init__(self, root, *names, forkable=True, **options):
        super().__init__(root, *names, forkable=forkable, **options)

    def prompt(self, turn, answers):
        prompt = super().prompt(turn, answers)
        is_changed = self.changed_from is not None and turn >= self.changed_from
        return ("changed", prompt) if is_changed else prompt

    async def loop(self, task, http):
        tokens, answers = [], []
        for turn in range(self.turns):
            tokens.append(token := int(await generate(http, self.prompt(turn, answers))))
            answers.append((await ask(http, "http://tools/add", {"n": token}))["count"])
        return {"reward": 1.0, "tokens": tokens, "answers": answers}

    async def until_turn(self, turns: int) -> None:
        """Start the job and run it until halfway through the generation after `turns` turns."""
        await self.start_trainer().restore()
        await asyncio.sleep(turns * (MODEL_S + 1) + MODEL_S / 2)

    async def fork(self, *arguments: Any, **options: Any) -> str:
        return await self.trainer.does(self.trainer.rl.fork(*arguments, **options))

    async def restart(self, **choices: Any) -> None:
        """Like `crash`, but there must be a snapshot."""
        assert (await self.crash(**choices)).snapshot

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

    async def trained(self) -> dict[str, dict[str, Any]]:
        """Wait for the job to end and return its training rows, each with its result's `tokens`.
        Check that each rollout had its own session, which received each of its tokens once."""
        await self.ended()
        rows = await self.trainer.rows()
        for row in rows.values():
            row["tokens"] = consistent(json.loads(row["result"]))
        self.trainer.rl.conservation()
        return rows


def consistent(result: dict[str, Any]) -> list[int]:
    tokens, answers = result["tokens"], result["answers"]
    assert answers == [answers[-1][: length + 1] for length in range(len(tokens))]
    assert [int(word.partition("@")[0]) for word in answers[-1]] == tokens
    return tokens
