"""Post-train a Hugging Face model with GRPO. Kill it at any time, and run the same command again.

It needs a model server at --url that can read the folder --out. README.md has the commands.
"""

import argparse
import os
import time
from functools import partial
from pathlib import Path
from statistics import mean, pstdev

import httpx
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils.logging import disable_progress_bar

import quiesce

CLIP = 0.2


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name or a folder")
    add("--agent", default="agent:play", help="the function that plays a task")
    add("--url", default="http://127.0.0.1:8000", help="the model server, without /v1")
    add("--out", type=Path, default="run", help="the folder of this run")
    add("--device", default="cpu", help="where to train, such as cuda")
    add("--bf16", action="store_true", help="compute in bfloat16, with weights in float32")
    add("--lr", type=float, default=3e-6, help="the learning rate")
    add("--steps", type=int, default=8, help="training steps")
    add("--tasks", type=int, default=2, help="tasks in a step")
    add("--group-size", type=int, default=8, help="rollouts of each task")
    add("--checkpoint-every", type=int, default=2, help="steps between checkpoints")
    add("--eval-tasks", type=int, default=32, help="tasks in an evaluation")
    return parser.parse_args()


def tasks(step, count):
    """Return a step's tasks, which must be the same after a crash. Step 0 is for evaluations."""
    return [{"seed": step * 1_000_000 + number} for number in range(count)]


def wait_for_server(url):
    print(f"Waiting for the model server at {url}.", flush=True)
    while True:
        try:
            httpx.get(f"{url}/health", timeout=600).raise_for_status()
            return
        except httpx.TransportError:
            time.sleep(1)


def push(model, folder, url):
    """Load the model's weights into the server, through a folder that both can read."""
    model.save_pretrained(folder)
    call = {"method": "reload_weights", "kwargs": {"weights_path": str(folder.resolve())}}
    httpx.post(f"{url}/collective_rpc", json=call, timeout=600).raise_for_status()


def logprobs(model, sequence, bf16):
    """Return the logprobs of a sequence's sampled tokens: the model's, and the server's."""
    tensor = partial(torch.tensor, device=model.device)
    ids = tensor([[*sequence.prompt_ids, *sequence.completion_ids]])
    sampled = tensor(sequence.mask).nonzero()[:, 0]
    positions = len(sequence.prompt_ids) + sampled
    with torch.autocast(model.device.type, torch.bfloat16, enabled=bf16):
        logits = model(ids, logits_to_keep=positions - 1, use_cache=False).logits[0]
    own = -torch.nn.functional.cross_entropy(logits.float(), ids[0, positions], reduction="none")
    return own, tensor(sequence.logprobs)[sampled]


def update(model, optimizer, groups, bf16):
    """Take one step of GRPO, and return the largest gap between the two logprobs of a token."""
    samples = []
    for group in groups:
        rewards = [rollout.reward for rollout in group]
        for rollout in group:
            advantage = (rollout.reward - mean(rewards)) / (pstdev(rewards) + 1e-6)
            samples += [(sequence, advantage) for sequence in rollout.trajectories]
    tokens = sum(sum(sequence.mask) for sequence, _ in samples)
    gap = 0.0
    for sequence, advantage in samples:
        own, served = logprobs(model, sequence, bf16)
        ratio = (own - served).exp()
        gain = torch.minimum(ratio * advantage, ratio.clamp(1 - CLIP, 1 + CLIP) * advantage)
        (-gain.sum() / tokens).backward()
        gap = max(gap, (own - served).abs().max().item())
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    return gap


def save(model, optimizer, path):
    with path.open("wb") as file:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
        file.flush()
        os.fsync(file.fileno())


def load(model, optimizer, path):
    state = torch.load(path, map_location="cpu")
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


def mean_reward(groups):
    return mean(rollout.reward for group in groups for rollout in group)


def evaluate(job, count):
    groups = job.evaluate(tasks(0, count))
    print(f"evaluation after step {job.step}: reward {mean_reward(groups):.3f}", flush=True)


def main():
    args = parse_arguments()
    disable_progress_bar()
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).to(args.device)
    # On a CPU, vLLM does not reload an output layer that is tied to the embeddings.
    model.get_input_embeddings().requires_grad_(not model.config.tie_word_embeddings)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, weight_decay=0.0)
    AutoTokenizer.from_pretrained(args.model).save_pretrained(args.out / "model")
    push_model = partial(push, model, args.out / "model", args.url)
    wait_for_server(args.url)

    with quiesce.BlockingJob(
        args.out / "job", agent=args.agent, model=args.url, group_size=args.group_size
    ) as job:
        if job.step:
            load(model, optimizer, args.out / f"step_{job.step}.pt")
        for step in range(job.step + 1, args.steps + 1):
            job.new_weights(push_model)  # The job pushes again if the server restarts.
            if step == 1:
                evaluate(job, args.eval_tasks)
            groups = job.play(step, tasks(step, args.tasks))
            gap = update(model, optimizer, groups, args.bf16)
            print(f"step {step}: reward {mean_reward(groups):.3f}, gap {gap:.1e}", flush=True)
            if step % args.checkpoint_every == 0 or step == args.steps:
                path = args.out / f"step_{step}.pt"
                outcome = job.checkpoint(partial(save, model, optimizer, path))
                if isinstance(outcome, quiesce.Saved):  # Until then, a restart needs an older one.
                    for older in set(args.out.glob("step_*.pt")) - {path}:
                        older.unlink()
        job.new_weights(push_model)
        evaluate(job, args.eval_tasks)


if __name__ == "__main__":
    main()
