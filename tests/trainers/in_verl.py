"""verl's own agent loop under the glue of examples/verl."""

import os
import signal
import traceback
from types import SimpleNamespace
from unittest.mock import MagicMock

from tests.trainers import verl_world

# isort: split
import game
import ray
import rollouts
import train
import train_own_loop
from verl.experimental.agent_loop.tool_agent_loop import ToolAgentLoop
from verl.utils import hf_tokenizer
from verl.workers.rollout.llm_server import FullyAsyncLLMServerClient
from verl.workers.rollout.replica import TokenOutput

from tests.trainers.stand_in import CHECKPOINT_EVERY, GROUPS, SIBLINGS, Model

TITLE = verl_world.TITLE


@ray.remote
class Gpus(Model):
    def __init__(self, probe):
        super().__init__(probe, self.tick if probe.quiesce else None, ahead=True)

    async def tick(self):
        await ray.get_actor("quiesce").tick.remote()

    async def answer(self, index, member, turn, prompt_ids):
        # Each epoch has one group with this index, and only one of them can be in flight.
        oldest = self.served["version"] * GROUPS
        group = oldest + (index - oldest) % train.GAMES
        card, logprob = await self.sample(group, member, turn, prompt_ids)
        text = f'<tool_call>{{"name": "play", "arguments": {{"card": {card}}}}}</tool_call>'
        self.probe.turn(group, member, turn, len(text) + 1)
        return text, logprob, self.served["version"]


class Ticking(rollouts.Job):
    async def tick(self):
        most = (CHECKPOINT_EVERY + 1) * GROUPS * SIBLINGS
        assert len(self._histories) <= most, "rollouts that a checkpoint includes are still kept"
        await self.engine.save()


class Client(FullyAsyncLLMServerClient):
    """verl's client, combined with a stand-in for the server that it is routed to."""

    def __init__(self, config, gpus):
        super().__init__(config)
        self.gpus, self.tokenizer = gpus, hf_tokenizer(config.actor_rollout_ref.model.path)

    async def _acquire_server(self, request_id, **_):
        return "gpus", SimpleNamespace(generate=SimpleNamespace(remote=self.serve))

    def _release_server(self, server_id, request_id=None):
        pass

    async def serve(self, prompt_ids, sampling_params, **_):
        text, logprob, weights = "I pass.", 0.0, 0
        # The temperature is 0 in validation, which is not part of the model's schedule.
        if sampling_params["temperature"]:
            turn = self.tokenizer.decode(prompt_ids).count("The sum is")
            asked = self.gpus.answer.remote(*sampling_params["seed"], turn, prompt_ids)
            text, logprob, weights = await asked
        ids = [*self.tokenizer.encode(text), self.tokenizer.eos_token_id]
        return TokenOutput(
            token_ids=ids, log_probs=[logprob] * len(ids), extra_fields={"global_steps": weights}
        )


def watch(probe):
    """Patch verl and the example to report to the probe, in this process and its forks."""
    run, move = ToolAgentLoop.run, game.Table.move

    def seeded(loop, sampling_params, **row):
        return run(loop, sampling_params | {"seed": [row["index"], row["session_id"]]}, **row)

    async def strict(*arguments, run=rollouts.Loop.run, **row):
        """Fail at once. verl would first wait for the siblings, which would never finish."""
        try:
            return await run(*arguments, **row)
        except Exception:
            with (probe.folder / "log.txt").open("a") as log:
                traceback.print_exc(file=log)
            os.killpg(probe.process_group, signal.SIGHUP)
            raise

    def told(*arguments):
        probe.move()
        return move(*arguments)

    ToolAgentLoop.run, game.Table.move = seeded, told
    rollouts.Job, rollouts.Loop.run = Ticking, strict
    verl_world.watch_trainer(probe)


def live(probe):
    watch(probe)
    verl_world.start_ray(probe)
    gpus = Gpus.remote(probe)
    replacements = verl_world.stand_ins(
        gpus,
        servers=lambda config, **_: {"get_client": lambda client_cls: Client(config, gpus)},
        weights=lambda **_: MagicMock(update_weights=lambda _: ray.get(gpus.sync.remote())),
    )
    alone = ["actor_rollout_ref.rollout.agent.default_agent_loop=tool_agent"]
    glue = train_own_loop.QUIESCE if probe.quiesce else alone
    verl_world.train_on(probe, replacements, [*train_own_loop.LOOP, *glue])
    ray.shutdown()
