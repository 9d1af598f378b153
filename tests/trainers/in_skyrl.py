"""examples/skyrl, with stand-ins for SkyRL's GPU workers and inference servers, and without Ray.

It trains for two shuffled epochs, and evaluates on games that have the ids of training games.
"""

# ruff: noqa: E402

import asyncio
import multiprocessing
import sys
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

# The real module needs flash-attn.
sys.modules["skyrl.backends.skyrl_train.workers.fsdp.fsdp_worker"] = Mock()
sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "skyrl"))

import datasets
import game
import skyrl.train.trainer
import train
from skyrl.train.dataset import PromptDataset
from skyrl.train.entrypoints.main_base import BasePPOExp
from skyrl.train.fully_async_trainer import FullyAsyncRayPPOTrainer
from skyrl.train.utils.trainer_utils import build_dataloader
from skyrl_gym.envs import register

from tests.trainers.stand_in import CHECKPOINT_EVERY, GROUPS, SIBLINGS, STEPS, TURNS, Model

TITLE = f"SkyRL {version('skyrl')}"
EPOCHS = 2
GAMES = STEPS // EPOCHS * GROUPS
ROW = ["sequences", "attention_mask", "loss_mask", "rollout_logprobs", "advantages", "returns"]


class WatchedGame(game.Game):
    probe = None

    def draw(self):
        self.probe.move()
        return super().draw()


class EpochModel(Model):
    def _is_due(self, step, turn):
        """SkyRL starts no rollouts of the next epoch early, so a last step cannot wait for them."""
        if turn == TURNS - 1 and step * GROUPS % GAMES == 0:
            return self.served["version"] >= step - 1
        return super()._is_due(step, turn)


class Servers:
    """A stand-in for SkyRL's inference client."""

    def __init__(self, job):
        self.job = job

    async def generate(self, request, model):
        job, (prompt_ids,) = self.job, request["prompt_token_ids"]
        if request["sampling_params"]["temperature"] == 0:  # This is an evaluation request.
            return self.reply(5, 0.0)
        uid, member = request["session_ids"][0].split("_")
        turn = prompt_ids.count(job.tokenizer.eos_token_id) // 2
        place = job.trainer.epoch * GAMES + job.shuffled.index(uid), int(member), turn
        reply = self.reply(*await job.model.sample(*place, prompt_ids))
        job.probe.turn(*place, len(reply["response_ids"][0]))
        return reply

    def reply(self, card, logprob):
        text, tokenizer = f"I play {card}.", self.job.tokenizer
        ids = [*tokenizer.encode(text), tokenizer.eos_token_id]
        return {
            "responses": [text],
            "response_ids": [ids],
            "response_logprobs": [[logprob] * len(ids)],
            "stop_reasons": ["stop"],
        }

    async def finish_session(self, session_id):
        pass


class Workers:
    """A stand-in for SkyRL's `WorkerDispatch`.

    The trainer trains and saves in threads, but loads checkpoints on its event loop.
    """

    def __init__(self, model):
        self.model, self.loop, self.loaded = model, None, None

    def init_weight_sync_state(self, client):
        self.loop = asyncio.get_running_loop()

    def call(self, coroutine):
        asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

    def stage_data(self, name, batch, boundaries):
        return [batch]

    def forward_backward_from_staged(self, name, batch):
        rows = zip(*(batch[column].tolist() for column in ROW), strict=True)
        self.call(self.model.learn([dict(zip(ROW, row, strict=True)) for row in rows]))
        return SimpleNamespace(metrics={})

    def save_checkpoint(self, name, folder, tokenizer):
        self.call(self.model.save(Path(folder, "weights.json")))

    def load_checkpoint(self, name, folder, **_):
        self.loaded = Path(folder, "weights.json")

    async def save_weights_for_sampler(self):
        if self.loaded:
            await self.model.load(self.loaded)
            self.loaded = None
        await self.model.sync()

    def get_lcm_dp_size(self):
        return 1

    def get_timing_metrics(self):
        return {}

    def nothing(self, *_):
        pass

    empty_cache = optim_step = get_node_ids = finalize_pending_saves = nothing


class OnCpu(BasePPOExp):
    def __init__(self, cfg, probe):
        super().__init__(cfg)
        self.probe = probe
        loader = build_dataloader(cfg, self.train_dataset, is_fully_async=True)
        self.shuffled = [row["uid"] for (row,) in loader]

    def get_train_dataset(self):
        """Read the dataset in this process. SkyRL would start eight processes for it."""
        return PromptDataset(self.cfg.data.train_data, self.tokenizer, 512, num_workers=0)

    def get_eval_dataset(self):
        return PromptDataset(self.cfg.data.val_data, self.tokenizer, 512, num_workers=0)

    def get_inference_client(self):
        return Servers(self)

    def with_workers(self, trainer, snapshot):
        self.model = EpochModel(self.probe, snapshot, ahead=True)
        trainer.build_models = lambda *_: setattr(trainer, "dispatch", Workers(self.model))
        return trainer


class WithQuiesce(OnCpu, train.Experiment):
    def get_trainer(self, **parts):
        self.probe.watch_saves()
        trainer = super().get_trainer(**parts)
        return self.with_workers(trainer, lambda: trainer.job.engine.save())


class Alone(OnCpu):
    def get_trainer(self, **parts):
        probe = self.probe

        class Trainer(FullyAsyncRayPPOTrainer):
            def save_checkpoints(self):
                super().save_checkpoints()
                probe.reached("saving", self.global_step)

        return self.with_workers(Trainer(**parts), None)


def live(probe, *more):
    folder, WatchedGame.probe = probe.folder, probe
    multiprocessing.set_start_method("fork", force=True)  # With spawn, a kill leaks semaphores.
    datasets.config.HF_DATASETS_CACHE = folder / "cache"
    # The real function would start Ray. The driver prunes checkpoints too, so it is not needed.
    skyrl.train.trainer.run_on_each_node = Mock()
    register(id="game", entry_point=f"{__name__}:WatchedGame")
    register(id="exam", entry_point="game:Game")
    games, exams = folder / "games.jsonl", folder / "exams.jsonl"
    game.write_games(games, GAMES)
    exams.write_text(games.read_text().replace('"game"', '"exam"'))
    options = [
        f"data.train_data=['{games}']",
        f"data.val_data=['{exams}']",
        "data.dataloader.num_workers=0",
        f"trainer.policy.model.path={folder / 'model'}",
        f"trainer.ckpt_path={folder / 'checkpoints'}",
        f"trainer.export_path={folder / 'exports'}",
        f"trainer.ckpt_interval={CHECKPOINT_EVERY}",
        f"trainer.epochs={EPOCHS}",
        f"trainer.train_batch_size={GROUPS}",
        f"trainer.policy_mini_batch_size={GROUPS}",
        f"trainer.fully_async.num_parallel_generation_workers={2 * GROUPS}",
        "trainer.eval_interval=7",
        "trainer.eval_before_train=false",
        "trainer.enable_ray_gpu_monitor=false",
        f"generator.n_samples_per_prompt={SIBLINGS}",
        "generator.inference_engine.enable_ray_prometheus_stats=false",
    ]
    job = (WithQuiesce if probe.quiesce else Alone)(train.configured([*options, *more]), probe)
    probe.begins()
    job.run()
