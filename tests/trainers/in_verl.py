"""examples/verl on verl's own `main_ppo`, with stand-ins for its groups of GPU workers."""

import copy
import os
import signal
import sys
import traceback
from functools import cached_property
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

from quiesce.demo import local_ray

# Ray reads these on import. Workers in their own process groups would survive the kill.
os.environ.update(local_ray.environment(), RAY_process_group_cleanup_enabled="0")
os.environ.update(RAY_enable_worker_prestart="0", RAY_prestart_worker_first_driver="0")
sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "verl"))

import datasets
import game
import ray
import rollouts
import train
import transfer_queue as tq
from verl.experimental.agent_loop.tool_agent_loop import ToolAgentLoop
from verl.experimental.reward_loop import RewardLoopWorker
from verl.trainer import main_ppo
from verl.trainer.ppo.v1 import PPOTrainer, trainer_base, trainer_separate_async
from verl.utils import hf_tokenizer
from verl.workers.rollout.llm_server import FullyAsyncLLMServerClient
from verl.workers.rollout.replica import TokenOutput

from tests.trainers import warm_workers
from tests.trainers.stand_in import CHECKPOINT_EVERY, GROUPS, SIBLINGS, Model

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
ALONE = [
    "actor_rollout_ref.rollout.agent.agent_loop_manager_class=null",
    "actor_rollout_ref.rollout.agent.default_agent_loop=tool_agent",
]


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


class Rewards:
    """A stand-in for the handle of verl's reward worker. The worker runs in the calling process."""

    def __init__(self, config):
        self.config = config

    @cached_property
    def compute_score(self):
        worker = RewardLoopWorker(self.config)
        return SimpleNamespace(remote=lambda data: worker.compute_score(copy.deepcopy(data)))


def stand_ins(gpus):
    """Return stand-ins for the GPU components of `PPOTrainer`, keyed by their imported names."""

    def update_actor(batch):
        data = tq.kv_batch_get(batch.keys, batch.partition_id, select_fields=ROW)
        columns = [[row.tolist() for row in data[name].unbind()] for name in ROW]
        ray.get(gpus.learn.remote(list(zip(*columns, strict=True))))
        return {"metrics": {"mfu": [0.0]}}

    def servers(config, **_):
        manager = MagicMock(get_client=lambda client_cls: Client(config, gpus))
        manager.global_load_balancer.add_servers.remote.return_value = []
        manager.global_load_balancer.remove_servers.remote.return_value = []
        return manager

    actor = MagicMock(_dispatch_info={"actor": [0]}, update_actor=update_actor)
    actor.save_checkpoint = lambda path, *_, **__: ray.get(gpus.save.remote(Path(path, "w")))
    actor.load_checkpoint = lambda local_path, **_: ray.get(gpus.load.remote(Path(local_path, "w")))
    pools = MagicMock(resource_pool_dict={"all": "all"}, get_resource_pool=lambda _: "all")
    pools.get_n_gpus.return_value = 1
    workers = MagicMock(spawn=lambda prefix_set: dict.fromkeys(prefix_set, actor))
    weights = MagicMock(update_weights=lambda _: ray.get(gpus.sync.remote()))
    return {
        "ResourcePoolManager": lambda **_: pools,
        "create_colocated_worker_cls": MagicMock(),
        "RayWorkerGroup": lambda **_: workers,
        "CheckpointEngineManager": lambda **_: weights,
        "LLMServerManager": MagicMock(create=servers),
        "RewardLoopManager": lambda config, **_: MagicMock(
            reward_loop_worker_handles=[Rewards(config)]
        ),
    }


def watch(probe):
    """Patch verl and the example to report to the probe, in this process and its forks."""
    run, move, fit = ToolAgentLoop.run, game.Table.move, PPOTrainer.fit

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

    ToolAgentLoop.run, game.Table.move, PPOTrainer.fit = seeded, told, begun
    rollouts.Job, rollouts.Loop.run = Ticking, strict
    probe.watch_saves()


def run_here(config, task_runner_class):
    task_runner_class.__ray_actor_class__().run(config)


def live(probe):
    watch(probe)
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
    for name, stand_in in stand_ins(Gpus.remote(probe)).items():
        for module in (trainer_base, trainer_separate_async):
            setattr(module, name, stand_in)
    main_ppo.run_ppo = run_here
    overrides = SETTINGS if probe.quiesce else SETTINGS + ALONE
    train.main(probe.folder, str(probe.folder / "model"), *overrides)
    ray.shutdown()
