"""A job whose rollouts are forked, or whose agent is changed between two lives."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from quiesce.rollouts import Runner
from tests.harness.job import MODEL_S, ask
from tests.recovery import job as recovery
from tests.recovery.job import generate

PARENT = "p0_g0"


class ForkableJob(recovery.Sampling):
    """Its model never says the same twice, and its tool answers with all that it was told."""

    turns, concurrency = 6, 100

    def __init__(self, root, *names, forkable=True, **options):
        super().__init__(root, *names, forkable=forkable, **options)

    async def loop(self, task, http):
        tokens, answers = [], []
        for turn in range(self.turns):
            tokens.append(token := int(await generate(http, self.prompt(turn, answers))))
            answers.append((await ask(http, "http://tools/add", {"n": token}))["count"])
        return {"reward": 1.0, "tokens": tokens, "answers": answers}

    async def until_turn(self, turns: int) -> None:
        """Start, and go on into the generation after so many turns."""
        await self.start_trainer().restore()
        await asyncio.sleep(turns * (MODEL_S + 1) + MODEL_S / 2)

    async def fork(self, *arguments: Any, **options: Any) -> str:
        return await self.trainer.does(self.trainer.rl.fork(*arguments, **options))

    def runner(self, **options: Any) -> Runner:
        rl = self.trainer.rl
        return Runner(rl.gym, rl.plane, incarnation=rl.incarnation, **options)

    async def restart(self, **choices: Any) -> None:
        """As `crash`, with these choices for the restore."""
        self.trainer.process.kill()
        for name in self.network.hosts:
            self.replace(name)
        trainer = self.start_trainer()
        restored = await trainer.does(trainer.engine.restore(**choices))
        trainer.working = trainer.process.start(trainer.work(restored))

    async def trained(self) -> dict[str, dict[str, Any]]:
        """The training rows at the end, each with its result's `tokens`. Each rollout had a session
        of its own, which heard each of its tokens once."""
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
