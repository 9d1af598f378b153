"""A trainer for train.sbatch and rayjob.yaml. At a preemption it saves, and exits with 143."""

import argparse
import asyncio
from functools import partial
from pathlib import Path
from statistics import mean

import blackjack

import quiesce


async def main(args):
    args.folder.mkdir(exist_ok=True)
    async with quiesce.Job(
        args.folder / "rollouts",
        agent=partial(blackjack.play, model=args.model),
        model=args.model,
        group_size=2,
        workers=args.workers,
        cluster="ray" if args.ray else None,
        notices=[quiesce.Signal(grace_s=args.grace_s)],
        config={"snapshot_attempt_interval_s": args.save_every},
    ) as job:
        # Load your checkpoint of `job.step` here.
        for step in range(job.step + 1, args.steps + 1):
            groups = await job.play(step, blackjack.tasks_of(step))
            # Train here. Use asyncio.to_thread, because the last save needs the event loop.
            reward = mean(one.reward for group in groups for one in group)
            checkpoint = args.folder / f"step_{step}.txt"
            await job.checkpoint(partial(checkpoint.write_text, f"{reward}\n"))
            print(f"step {step}: mean reward {reward:.3f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", required=True, help="the model server's base URL")
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--grace-s", type=float, default=30, help="the time for the last save")
    parser.add_argument("--save-every", default="auto", help="a duration, such as 10m")
    parser.add_argument("--ray", action="store_true", help="run the servers on the Ray cluster")
    asyncio.run(main(parser.parse_args()))
