"""A data-parallel trainer whose rank 0 has the job. At SIGTERM it saves, and all ranks stop.

    torchrun --standalone --nproc-per-node 2 --shutdown-timeout 40 train_ranks.py run7 --model URL

torchrun kills the ranks after `--shutdown-timeout`, so keep that above `--grace-s`.
"""

import argparse
import signal
from datetime import timedelta
from functools import partial
from pathlib import Path

import blackjack
import torch
import torch.distributed as dist

import quiesce

# The other ranks wait while rank 0 plays. By default torch gives up after 10 or 30 minutes.
PLAY_TIMEOUT = timedelta(days=7)


def broadcast(ranks, value=None):
    """Return rank 0's value on every rank."""
    box = [value]
    dist.broadcast_object_list(box, src=0, group=ranks)
    return box[0]


def train(baseline, rewards):
    """Stand in for an optimizer step: each rank adds the gradient of its share of the batch."""
    share = torch.tensor(rewards[dist.get_rank() :: dist.get_world_size()])
    gradient = (baseline - share).sum() / len(rewards)
    dist.all_reduce(gradient)
    return baseline - 0.5 * gradient


def lead(args, ranks):
    """Play each step's rollouts, and send them to the other ranks."""
    args.folder.mkdir(exist_ok=True)
    with quiesce.BlockingJob(
        args.folder / "rollouts",
        agent=partial(blackjack.play, model=args.model),
        model=args.model,
        group_size=2,
        notices=[quiesce.Signal(grace_s=args.grace_s)],
        config={"snapshot_attempt_interval_s": args.save_every},
    ) as job:
        baseline = torch.load(args.folder / f"step_{job.step}.pt") if job.step else torch.zeros(())
        for step in range(job.step + 1, args.steps + 1):
            groups = job.play(step, blackjack.tasks_of(step))
            rewards = [one.reward for group in groups for one in group]
            baseline = train(*broadcast(ranks, (baseline, rewards)))
            job.checkpoint(partial(torch.save, baseline, args.folder / f"step_{step}.pt"))
            print(f"step {step}: baseline {baseline:.6f}", flush=True)


def follow(ranks):
    """Train on what rank 0 sends, until it sends None."""
    # If this rank died, rank 0 could hang in a collective, where it cannot handle its own signal.
    signal.signal(signal.SIGTERM, lambda *_: None)
    while (batch := broadcast(ranks)) is not None:
        train(*batch)


def main(args):
    dist.init_process_group("gloo")
    ranks = dist.new_group(backend="gloo", timeout=PLAY_TIMEOUT)
    try:
        if dist.get_rank() == 0:
            lead(args, ranks)
            broadcast(ranks, None)
        else:
            follow(ranks)
    except quiesce.Preempted:
        broadcast(ranks, None)
        raise
    finally:
        dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", required=True, help="the model server's base URL")
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--grace-s", type=float, default=30, help="the time for the last save")
    parser.add_argument("--save-every", default="auto", help="a duration, such as 10m")
    main(parser.parse_args())
