"""tinker-cookbook's own `main`, with a stand-in for the Tinker service."""

import asyncio
import re
import sys
from contextlib import nullcontext
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import tinker
from tinker_cookbook import checkpoint_utils
from tinker_cookbook.rl import train as cookbook
from tinker_cookbook.tokenizer_utils import register_tokenizer
from transformers import AutoTokenizer

from tests.trainers.stand_in import Model

sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "tinker"))
import game
import train

TITLE = f"tinker-cookbook {version('tinker-cookbook')}"
MODEL = "stand-in/cards"


class Service:
    """A stand-in for Tinker's service client, training client and sampling client."""

    def __init__(self, model, tokenizer):
        self.model, self.tokenizer, self.probe = model, tokenizer, model.probe

    async def create_lora_training_client(self, *_, **__):
        return self

    async def create_training_client_from_state_with_optimizer(self, path, **_):
        await self.model.load(Path(path))
        await self.model.sync()
        return self

    def forward_backward(self, data, **_):
        self.rows = [
            {"tokens": datum.model_input.to_ints()}
            | {name: values.tolist() for name, values in datum.loss_fn_inputs.items()}
            for datum in data
        ]
        outputs = [{"logprobs": datum.loss_fn_inputs["logprobs"]} for datum in data]
        return asyncio.sleep(0, SimpleNamespace(loss_fn_outputs=outputs, metrics={}))

    async def optim_step(self, _):
        await self.model.learn(self.rows)

    async def save_state(self, name, **_):
        await self.model.save(path := self.probe.folder / "service" / name)
        return SimpleNamespace(path=str(path))

    async def save_weights_for_sampler(self, name, **_):
        await self.model.sync()
        return SimpleNamespace(path=name)

    async def save_checkpoint(self, *, save=checkpoint_utils.save_checkpoint_async, **options):
        paths = await save(**options)
        if options["name"] == "final":
            return paths
        if self.probe.quiesce:
            self.timer = asyncio.create_task(self.model.snapshot_now())
        else:
            self.probe.reached("saving", self.model.trained["version"])
        return paths

    def create_sampling_client(self, *_, **__):
        return SimpleNamespace(result=lambda: self)

    async def save_weights_and_get_sampling_client(self, **_):
        await self.model.sync()
        return self

    async def sample(self, prompt, **_):
        text = self.tokenizer.decode(prompt.to_ints())
        table, seat = map(int, re.match(r"Table (\d+), seat (\d+)", text).groups())
        turn = (table, seat, text.count("Next"))
        card, logprob = await self.model.sample(*turn, prompt.to_ints())
        tokens = self.tokenizer.encode(f"I take {card}\n")
        self.probe.turn(*turn, len(tokens))
        sequence = tinker.SampledSequence(
            stop_reason="stop",
            sequence_id=str(turn),
            tokens_np=np.array(tokens),
            logprobs_np=np.full(len(tokens), logprob, dtype=np.float32),
        )
        return tinker.SampleResponse(sequences=[sequence])


def live(probe, *, asynchronous=False):
    tokenizer = AutoTokenizer.from_pretrained(probe.folder / "model")
    register_tokenizer(MODEL, lambda: tokenizer)
    config = train.config_of(str(probe.folder), MODEL, asynchronous=asynchronous)
    rollouts = train.rollouts_of(config) if probe.quiesce else None
    snapshot = rollouts.engine.save if probe.quiesce else None
    service = Service(Model(probe, snapshot, ahead=asynchronous), tokenizer)
    tinker.ServiceClient = lambda **_: nullcontext(service)
    checkpoint_utils.save_checkpoint_async = service.save_checkpoint
    result = game.types.StepResult
    game.types = SimpleNamespace(StepResult=lambda *parts: (probe.move(), result(*parts))[1])
    probe.watch_saves()
    probe.begins()
    asyncio.run(rollouts.train() if probe.quiesce else cookbook.main(config))
