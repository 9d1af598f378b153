"""Stand-ins for the GPUs: a tokenizer, and a model whose replies depend on all of its training.

An asynchronous trainer's batches depend on timing, so two runs are comparable only if the model
follows a fixed schedule. The first half of a rollout is sampled one step ahead, from the weights
before those of its second half. Every weight update and checkpoint thus finds rollouts half done.
"""

import asyncio
import json
from hashlib import sha256

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast, Qwen2Config

STEPS, CHECKPOINT_EVERY, GROUPS, SIBLINGS, TURNS = 12, 3, 2, 4, 6
SNAPSHOT_EVERY_TURNS = 40  # This replaces the timer. The turns in between are in the log.
CHAT = (
    "{% for said in messages %}<|im_start|>{{ said.role }}\n{{ said.content }}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def write_tokenizer(folder):
    """Write a model folder without weights, whose tokenizer has one token per byte."""
    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    words = [*special, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({word: number for number, word in enumerate(words)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        pad_token=special[0],
        eos_token=special[2],
        additional_special_tokens=special[1:2],
        chat_template=CHAT,
    ).save_pretrained(folder)
    Qwen2Config(vocab_size=len(words), architectures=["Qwen2ForCausalLM"]).save_pretrained(folder)


def digest(*values):
    return sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()


class Model:
    """A stand-in for both the trainer and the inference engine. Use it from one event loop.

    Groups are counted from 0 in the data set's order, and steps from 1. The weights after step n
    have version n.

    Args:
        snapshot: A coroutine function that takes a snapshot, or None for a run without quiesce.
        ahead: Whether the trainer generates for the next step while it trains.
    """

    def __init__(self, probe, snapshot, *, ahead):
        self.probe, self.snapshot, self.ahead = probe, snapshot, ahead
        self.trained = self.served = {"version": 0, "weights": ""}
        self.turns, self.half_done, self.changed = 0, set(), asyncio.Condition()
        self.saving = asyncio.Lock()

    async def sample(self, group, member, turn, prompt_ids):
        """Return a card from 1 to 9 and its logprob. The caller reports it with `probe.turn`."""
        await self.until_due(group, member, turn)
        async with self.saving:  # Wait for the snapshot, because a real turn takes longer than one.
            self.turns += 1
            if self.snapshot and self.turns % SNAPSHOT_EVERY_TURNS == 0:
                await self.snapshot()
        self.probe.reached("generating", group // GROUPS + 1, turn)
        number = int(digest(self.served["weights"], group, member, list(prompt_ids)), 16)
        return number % 9 + 1, -(number % 1000 + 1) / 1024

    async def until_due(self, group, member, turn):
        async with self.changed:
            if turn >= TURNS // 2:
                self.half_done.add((group, member))
                self.changed.notify_all()
            await self.changed.wait_for(lambda: self._is_due(group // GROUPS + 1, turn))

    def _is_due(self, step, turn):
        if not self.ahead:
            return True
        if turn == TURNS - 1 and step < STEPS:
            waiting = [group for group, _ in self.half_done if group // GROUPS == step]
            if len(waiting) < GROUPS * SIBLINGS:
                return False
        return self.served["version"] >= step - (2 if turn < TURNS // 2 else 1)

    async def learn(self, rows):
        """Run one optimizer step. `rows` has each rollout's full input as JSON, in any order."""
        step, rows = self.trained["version"] + 1, sorted(rows, key=digest)
        self.probe.tell("learns", step=step, rows=rows)
        self.trained = {"version": step, "weights": digest(self.trained["weights"], rows)}
        self.probe.reached("training", step)

    async def sync(self):
        """Copy the trainer's weights to the inference engine."""
        async with self.changed:
            self.served = self.trained
            self.changed.notify_all()

    async def snapshot_now(self):
        async with self.saving:
            await self.snapshot()

    async def save(self, path):
        if self.ahead and self.snapshot:
            # No checkpoint has the weights that the first halves were sampled from, so a run that
            # lost one of those turns could not be compared.
            await self.snapshot_now()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(self.trained))
        self.probe.reached("checkpointing", self.trained["version"])

    async def load(self, path):
        self.trained = json.loads(path.read_text())
