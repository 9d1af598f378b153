"""A job whose rollouts are forked, or whose agent is changed across a restart."""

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
    """A job whose model never repeats a reply, and whose tool returns all its session's inputs."""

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
        """Start the job and run it until halfway through the generation after `turns` turns."""
        await self.start_trainer().restore()
        await asyncio.sleep(turns * (MODEL_S + 1) + MODEL_S / 2)

    async def fork(self, *arguments: Any, **options: Any) -> str:
        return await self.trainer.does(self.trainer.rl.fork(*arguments, **options))

    def runner(self, **options: Any) -> Runner:
        rl = self.trainer.rl
        return Runner(rl.gym, rl.plane, incarnation=rl.incarnation, **options)

    async def restart(self, **choices: Any) -> None:
        """Crash and restart like `crash`, passing `choices` to the restore."""
        self.trainer.process.kill()
        for name in self.network.hosts:
            self.replace(name)
        trainer = self.start_trainer()
        restored = await trainer.does(trainer.engine.restore(**choices))
        trainer.working = trainer.process.start(trainer.work(restored))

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
