"""GRPO with trl, on multi-turn rollouts that survive a crash of the trainer.

    python train.py FOLDER [STEP]

Kill it at any time and run it again. With STEP, it continues from that step's checkpoint instead.
"""

import sys
from functools import partial
from pathlib import Path

from datasets import Dataset
from game import play
from rollouts import Rollouts
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import GRPOConfig, GRPOTrainer
from weights import serving

from quiesce import BlockingJob

STEPS, GROUP_SIZE = 9, 4
PROMPTS = [f"{name} draws " for name in ("Ada", "Kurt", "Emmy", "Alan")]


def score(completions: list[str], score: list[float], **_: object) -> list[float]:
    return score


def main(folder: Path, step: int | None = None) -> None:
    if step and not (folder / f"checkpoint-{step}" / "trainer_state.json").exists():
        sys.exit(f"{folder} has no complete checkpoint of step {step}.")
    model = AutoModelForCausalLM.from_pretrained(folder / "model")
    tokenizer = AutoTokenizer.from_pretrained(folder / "model")
    config = GRPOConfig(
        str(folder),
        learning_rate=1e-2,  # for the small model; 1e-6 for real weights
        max_steps=STEPS,
        save_steps=3,
        per_device_train_batch_size=8,
        num_generations=GROUP_SIZE,
        gradient_checkpointing=False,
        bf16=False,
        use_cpu=True,
        logging_steps=1,
        report_to="none",
        disable_tqdm=True,
    )
    with (
        serving(model, tokenizer) as url,
        BlockingJob(
            folder / "snapshots",
            agent=partial(play, Tokenizer.from_file(str(folder / "model" / "tokenizer.json"))),
            model=url,
            tools={"table": "game:table"},
            group_size=GROUP_SIZE,
            concurrency=GROUP_SIZE,  # the model server takes one request at a time
            step=step,
            policy_options={"tokens": "required"},
        ) as job,
    ):
        rollouts = Rollouts(job)
        trainer = GRPOTrainer(
            model=model,
            reward_funcs=score,
            args=config,
            train_dataset=Dataset.from_dict({"prompt": PROMPTS * STEPS}),
            processing_class=tokenizer,
            rollout_func=rollouts,
            callbacks=[rollouts],
        )
        checkpoint = str(folder / f"checkpoint-{job.step}") if job.step else None
        trainer.train(resume_from_checkpoint=checkpoint)


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
