"""Runs the example's trainer once, records what it samples and learns from, and kills it.

The example's files are imported as they are, and some of their functions are wrapped.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from attrs import frozen
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import TrainerCallback

from quiesce import BlockingJob, Saved

EXAMPLE = Path(__file__).parents[2] / "examples" / "trl"
sys.path.insert(0, str(EXAMPLE))

import train  # noqa: E402  after the path
import weights  # noqa: E402

BATCH = ("prompt_ids", "completion_ids", "completion_mask", "tool_mask", "advantages")
EARLY = 26  # After 26 of a step's 48 turns, only the first prompt's rollouts have finished.


@frozen(kw_only=True)
class Orders:
    """What one attempt of the trainer does.

    Attributes:
        kill: "generating" or "optimizing", the phase of `kill_step` in which it is killed.
        kill_turn: The turn of that step at which it is killed while generating. None takes a
            snapshot at turn `EARLY`, and kills it at the next turn.
        from_step: The checkpoint to continue from. None lets the job choose.
        last_step: The step after which it stops.
        timer: Whether the job saves on a timer.
    """

    kill: str | None = None
    kill_step: int = 0
    kill_turn: int | None = None
    from_step: int | None = None
    last_step: int | None = None
    timer: bool = True


class Probe(TrainerCallback):
    """Logs events as they happen, and kills the process at the point that `Orders` specifies."""

    def __init__(self, orders: Orders, log: Path) -> None:
        self.orders = orders
        self.log = log.open("a", encoding="utf-8")
        self.step, self.turn = 0, 0
        self.job: BlockingJob | None = None

    def tell(self, **event: Any) -> None:
        self.log.write(json.dumps({"at": time.monotonic(), **event}) + "\n")
        self.log.flush()

    def die(self) -> None:
        self.tell(event="killed", step=self.step, turn=self.turn, doing=self.orders.kill)
        os.kill(os.getpid(), signal.SIGKILL)

    # -- what is wrapped -----------------------------------------------------------------------

    def sampling(self, complete: Callable[..., Any]) -> Callable[..., Any]:
        """Log each model call. Its seed names the turn: (training seed, step, rollout, turn)."""

        def observed(model: Any, tokenizer: Any, asked: dict[str, Any]) -> Any:
            reply = complete(model, tokenizer, asked)
            said = reply["choices"][0]["token_ids"]
            self.turn += 1
            self.tell(event="turn", step=self.step, seed=asked["seed"], tokens=len(said))
            if self.orders.kill == "generating" and self.step >= self.orders.kill_step:
                self.maybe_die()
            return reply

        return observed

    def maybe_die(self) -> None:
        if self.orders.kill_turn is not None:
            if self.turn == self.orders.kill_turn:
                self.die()
        elif self.turn == EARLY:
            assert self.job is not None
            assert isinstance(self.job.save(), Saved)  # The save does not wait for this model call.
        elif self.turn > EARLY:
            self.die()

    def learning(self, compute_loss: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `compute_loss` to log the batch that reaches the optimizer step, and its loss."""

        def observed(model: Any, inputs: dict[str, Any], *more: Any, **named: Any) -> Any:
            loss = compute_loss(model, inputs, *more, **named)
            batch = {name: inputs[name].tolist() for name in BATCH}
            self.tell(event="learns", step=self.step, loss=float(loss), batch=batch)
            return loss

        return observed

    # -- callbacks of trl ----------------------------------------------------------------------

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.tell(event="resumes", step=state.global_step)

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.step, self.turn = state.global_step + 1, 0

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == self.orders.last_step:
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        if "reward" in logs:
            self.tell(event="logs", step=state.global_step, reward=float(logs["reward"]))

    def in_optimizer(self, *_: Any) -> None:
        """Kill the process, if ordered, after the weights change but before the step is counted."""
        if self.orders.kill == "optimizing" and self.step >= self.orders.kill_step:
            self.die()


def run_trainer(orders: Orders, folder: Path, log: Path) -> None:
    """Call the example's `main` in this process, which may not survive it."""
    probe, trainer_class = Probe(orders, log), train.GRPOTrainer

    def observed_job(*arguments: Any, **options: Any) -> BlockingJob:
        probe.tell(event="begins")
        config = None if orders.timer else {"snapshot_attempt_interval_s": None}
        probe.job = BlockingJob(*arguments, config=config, **options)
        return probe.job

    def observed_trainer(**options: Any) -> Any:
        trainer = trainer_class(**options)
        trainer.add_callback(probe)
        trainer.compute_loss = probe.learning(trainer.compute_loss)
        return trainer

    train.BlockingJob, train.GRPOTrainer = observed_job, observed_trainer
    weights.complete = probe.sampling(weights.complete)
    register_optimizer_step_post_hook(probe.in_optimizer)
    train.main(folder, orders.from_step)
