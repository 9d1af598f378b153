"""The demo's trainer, which is a `Job` and a loop.

    python -m quiesce.demo.trainer FOLDER OPTIONS MODEL_URL KILLS RAY_FOLDER

It does not update the model. In place of weights, a checkpoint lists all samples so far.
"""

from __future__ import annotations

import json
import logging
import sys
from functools import partial
from pathlib import Path
from typing import Any

from quiesce import BlockingJob, Tool
from quiesce.demo import lake, local_ray
from quiesce.demo.options import GROUP_SIZE, Options

JOB_FOLDER = "job"
CHECKPOINTS = "checkpoints"
STARTED = "started"  # The trainer creates this file once its data plane is up.


def train(folder: Path, options: Options, model_url: str, kills: int, data_plane: Any) -> None:
    workers, replicas = options.servers_after(kills)
    with BlockingJob(
        folder / JOB_FOLDER,
        agent=lake.play,
        model=model_url,
        tools={"tools": Tool(lake.APP, codec=lake.LAKE, replicas=replicas, reads=["/verify"])},
        group_size=GROUP_SIZE,
        concurrency=options.concurrency,
        workers=workers,
        data_plane=data_plane,
        config={"snapshot_attempt_interval_s": options.interval_s or "auto"},
    ) as job:
        samples = load_checkpoint(folder, job.step)
        for step in range(job.step + 1, len(options.steps) + 1):
            for group in job.play(step, options.steps[step - 1]):
                samples += [
                    {
                        "number": rollout.task["first_sample"] + generation,
                        "result": rollout.result,
                        "token_ids": [int(token) for token in rollout.row["token_ids"]],
                    }
                    for generation, rollout in enumerate(group)
                ]
            job.checkpoint(partial(checkpoint_path(folder, step).write_text, json.dumps(samples)))


def checkpoint_path(folder: Path, step: int) -> Path:
    return folder / CHECKPOINTS / f"step_{step}.json"


def load_checkpoint(folder: Path, step: int) -> list[dict[str, Any]]:
    return list(json.loads(checkpoint_path(folder, step).read_text())) if step else []


def main(path: str, options_json: str, model_url: str, kills: str, ray_folder: str) -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(name)s %(levelname)s %(message)s")
    logging.getLogger("httpx").setLevel("WARNING")
    folder = Path(path)
    options = Options(**json.loads(options_json))
    data_plane = None
    if options.data_plane == "transfer_queue":
        from quiesce import transfer_queue

        local_ray.start(Path(ray_folder))
        data_plane = transfer_queue.start(pack_training_rows=True)
    (folder / CHECKPOINTS).mkdir(exist_ok=True)
    (folder / STARTED).touch()
    train(folder, options, model_url, int(kills), data_plane)


if __name__ == "__main__":
    main(*sys.argv[1:])
