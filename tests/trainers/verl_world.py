"""verl's own `main_ppo`, with stand-ins for its groups of GPU workers. Import it before Ray."""

import copy
import math
import os
import sys
from functools import cached_property
from importlib.metadata import version
from itertools import compress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

from quiesce.demo import local_ray

# Ray reads these on import. Workers in their own process groups would survive the kill.
os.environ.update(local_ray.environment(), RAY_process_group_cleanup_enabled="0")
os.environ.update(RAY_enable_worker_prestart="0", RAY_prestart_worker_first_driver="0")
sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "verl"))

import datasets
import ray
import torch
import train
import transfer_queue as tq
from tensordict import TensorDict
from verl.experimental.reward_loop import RewardLoopWorker
from verl.trainer import main_ppo
from verl.trainer.ppo.v1 import PPOTrainer, trainer_base, trainer_separate_async
from verl.utils.tensordict_utils import make_iterator

from tests.trainers import warm_workers

TITLE = f"verl {version('verl')}"
ROW = ["prompts", "responses", "response_mask", "rollout_log_probs", "rm_scores", "advantages"]
SETTINGS = [
    # This skips the forward pass for the old log probabilities.
    "algorithm.rollout_correction.bypass_mode=true",
    "data.shuffle=false",
    "data.dataloader_num_workers=0",
    "data.filter_overlong_prompts=false",
    "transfer_queue.backend.SimpleStorage.num_data_storage_units=1",
]


class Rewards:
    """A stand-in for the handle of verl's reward worker. The worker runs in the calling process."""

    def __init__(self, config):
        self.config = config

    @cached_property
    def compute_score(self):
        worker = RewardLoopWorker(self.config)
        return SimpleNamespace(remote=lambda data: worker.compute_score(copy.deepcopy(data)))


def weights_in(folder):
    return Path(folder, "w").absolute()


def check_mini_batches(batch):
    """Check that verl's workers would take the steps that they take with one row a rollout."""
    is_real = torch.tensor([not tag.get("is_padding") for tag in batch.tags])
    rollouts = {key.rpartition("_")[0] for key in compress(batch.keys, is_real)}
    data = TensorDict({"is_real": is_real}, len(is_real))
    steps = list(make_iterator(data, batch.extra_info["mini_batch_size"], epochs=1))
    expected = math.ceil(len(rollouts) / batch.extra_info["global_batch_size"])
    print(
        f"{len(rollouts)} rollouts, {is_real.sum()} rows, {len(steps)} optimizer steps", flush=True
    )
    assert len(steps) == expected, f"{len(steps)} optimizer steps, and not {expected}"
    assert all(step["is_real"].any() for step in steps)


def stand_ins(gpus, servers, weights):
    """Return stand-ins for the GPU components of `PPOTrainer`, keyed by their imported names.

    Args:
        gpus: The handle of an actor that is a `Model`.
        servers: Takes the arguments of `LLMServerManager.create`, and returns attributes for it.
        weights: Takes the arguments of `CheckpointEngineManager`, and returns a stand-in for it.
    """

    def update_actor(batch):
        data = tq.kv_batch_get(batch.keys, batch.partition_id, select_fields=ROW)
        columns = {name: [row.tolist() for row in data[name].unbind()] for name in ROW}
        rows = [
            {name: column[index] for name, column in columns.items()}
            | {"versions": [tag["min_global_steps"], tag["max_global_steps"]]}
            for index, tag in enumerate(batch.tags)
            if not tag.get("is_padding")
        ]
        check_mini_batches(batch)
        ray.get(gpus.learn.remote(rows))
        return {"metrics": {"mfu": [0.0]}}

    def server_manager(**arguments):
        manager = MagicMock(**servers(**arguments))
        manager.global_load_balancer.add_servers.remote.return_value = []
        manager.global_load_balancer.remove_servers.remote.return_value = []
        return manager

    rank = SimpleNamespace(dp_rank=0)
    actor = MagicMock(_dispatch_info={"actor": [rank]}, update_actor=update_actor)
    actor.save_checkpoint = lambda path, *_, **__: ray.get(gpus.save.remote(weights_in(path)))
    actor.load_checkpoint = lambda local_path, **_: ray.get(
        gpus.load.remote(weights_in(local_path))
    )
    pools = MagicMock(resource_pool_dict={"all": "all"}, get_resource_pool=lambda _: "all")
    pools.get_n_gpus.return_value = 1
    workers = MagicMock(spawn=lambda prefix_set: dict.fromkeys(prefix_set, actor))
    return {
        "ResourcePoolManager": lambda **_: pools,
        "create_colocated_worker_cls": MagicMock(),
        "RayWorkerGroup": lambda **_: workers,
        "CheckpointEngineManager": weights,
        "LLMServerManager": MagicMock(create=server_manager),
        "RewardLoopManager": lambda config, **_: MagicMock(
            reward_loop_worker_handles=[Rewards(config)]
        ),
    }


def watch_trainer(probe):
    fit = PPOTrainer.fit

    def saved(global_step, **_):
        probe.reached("saving", global_step)

    def begun(trainer, manager):
        buffer, sample = trainer.replay_buffer, trainer.replay_buffer.sample

        def in_order(**wanted):
            """Sort the rows, because their completion order would change how advantages round."""
            batch, metrics = sample(**wanted)
            batch.reorder(sorted(range(len(batch)), key=batch.keys.__getitem__))
            return batch, metrics

        buffer.sample, buffer.poll_interval = in_order, 0.02
        if not probe.quiesce:
            trainer.checkpoint_callback.on_save = saved
        ray.get([worker.__ray_ready__.remote() for worker in manager.agent_loop_workers])
        probe.begins()
        fit(trainer, manager)

    PPOTrainer.fit = begun
    probe.watch_saves()


def run_here(config, task_runner_class):
    task_runner_class.__ray_actor_class__().run(config)


def start_ray(probe):
    datasets.config.HF_DATASETS_CACHE = probe.folder / "datasets"
    os.environ.update(local_ray.private_home(probe.folder))
    ray.init(
        address="local",
        num_cpus=12,
        include_dashboard=False,
        object_store_memory=200 * 2**20,
        runtime_env={"py_executable": warm_workers.serve()},
        _temp_dir=str(probe.folder / "ray"),
    )


def replace_gpus(replacements):
    """Make `main_ppo` run in this process, with these results of `stand_ins`."""
    for name, stand_in in replacements.items():
        for module in (trainer_base, trainer_separate_async):
            setattr(module, name, stand_in)
    main_ppo.run_ppo = run_here


def train_on(probe, replacements, overrides):
    """Run the example's `main`, with these results of `stand_ins`."""
    replace_gpus(replacements)
    train.main(probe.folder, str(probe.folder / "model"), *SETTINGS, *overrides)
