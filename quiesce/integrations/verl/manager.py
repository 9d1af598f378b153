"""verl's agent loop manager, whose rollouts a `Job` plays."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from importlib import resources
from typing import Any

import ray
import transfer_queue as tq
import verl
from attrs import evolve
from hydra.utils import instantiate
from omegaconf import OmegaConf
from tensordict import NonTensorData, NonTensorStack
from verl.experimental.agent_loop import AgentLoopOutput
from verl.trainer.ppo.v1 import AgentLoopManagerTQ, PPOTrainer
from verl.trainer.ppo.v1.agent_loop_tq import AgentLoopWorkerTQ
from verl.utils.checkpoint.checkpoint_manager import find_latest_ckpt_path
from verl.workers.config import RolloutConfig

from quiesce.integrations.verl.failures import FailureStreak
from quiesce.integrations.verl.job import BlockingSubmittingJob
from quiesce.integrations.verl.rows import UNCUT, Output, outputs_of
from quiesce.integrations.verl.settings import GREEDY, Settings, check_release
from quiesce.integrations.verl.updates import FixedUpdates
from quiesce.jobs.errors import SetupError
from quiesce.jobs.results import Group
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.controller.steps import Task
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.gym.protocol.ends import LIMITS
from quiesce.storage.journal.values import EncodedTask, plain_task
from quiesce.util.logs import logger

log = logger("quiesce.job")

Prompt = dict[str, Any]  # a row of the data set, with the fields that verl adds
# These differ from one start to the next, or are no part of the data.
_NOT_IN_TASK = ("uid", "global_steps", "validate", "dummy_tensor", "__rollout_n__", "__do_sample__")
_COUNTS = ("rollouts", "rows", "failed", "left_out", "truncated")
_PARTITION = "quiesce"
_POSITIONS = "positions"
# verl needs one poll to see the last group that has finished, and another for its replacements.
_STALLED_POLLS = 3


class JobManager(AgentLoopManagerTQ):  # type: ignore[misc]
    """Plays verl's prompts in a `Job`, which the section `quiesce` of verl's settings describes.

    Raises:
        ValueError: A setting is wrong, or is not supported.
    """

    def __init__(self, config: Any, *others: Any, **named: Any) -> None:
        check_release(verl.__version__)
        options = instantiate(config.get("quiesce") or {}, _convert_="all")
        resolved: Any = OmegaConf.to_container(config, resolve=True)
        self._settings = Settings.of(resolved, options, _rollout_defaults(config))
        self._settings.create_verl_folder(resolved)
        super().__init__(config, *others, **named)
        self.agent_loop_workers_class = ray.remote(RowWriter)
        self._training: _Training | None = None

    def generate_sequences(self, prompts: Any) -> None:
        """Start the rollouts of these prompts. Each finished group is put in TransferQueue."""
        if self._training is None:
            raise ValueError(
                "quiesce.verl.JobManager works only inside PPOTrainer.fit, where it can follow the "
                "weights. If your trainer overrides that method, call it with super()."
            )
        rows = [
            {name: _item(column, index) for name, column in prompts.items()}
            for index in range(len(prompts))
        ]
        if "validate" in prompts:
            self._training.validate(rows)
        else:
            self._training.submit(rows)

    @contextlib.contextmanager
    def _serving(self, trainer: Any) -> Iterator[None]:
        """Run the job on the trainer's rollout servers, from the checkpoint that it has loaded."""
        settings = self._settings
        is_separate = settings.mode == "separate_async"
        servers = trainer.standalone_server_manager if is_separate else trainer.llm_server_manager
        urls = [f"http://{address}/v1" for address in servers.get_addresses()]
        _wait_for_weights(trainer, settings)
        # The command line of a Ray actor differs at each start.
        options = {"fingerprint": settings.recipe, **settings.job_options}
        job = BlockingSubmittingJob(model=urls, step=trainer.global_steps, **options)
        with job, contextlib.ExitStack() as hold:
            self._training = _Training(trainer, job, hold, settings, self.agent_loop_workers)
            try:
                yield
                self._training.finish()
            finally:
                self._training = None


def _fit(trainer: Any, agent_loop_manager: Any, fit: Any = PPOTrainer.fit) -> Any:
    is_ours = isinstance(agent_loop_manager, JobManager)
    with agent_loop_manager._serving(trainer) if is_ours else contextlib.nullcontext():
        return fit(trainer, agent_loop_manager)


# verl tells a manager nothing of its trainer, and calls this method right after creating one.
PPOTrainer.fit = _fit


class _Training:
    """Follows one call of `PPOTrainer.fit`: its prompts, weight updates and checkpoints.

    verl's uids are random, so a group is named by its task and its position among all prompts. An
    asynchronous trainer checkpoints TransferQueue with its data loader, so the positions are kept
    there. A synchronous one begins each step with no prompts, and draws as many as its filter
    needs, so its groups are named by the step and by how often the task has come up in it.

    Args:
        hold: Keeps the rollouts paused while the servers sleep or get new weights.
        writers: The handles of `RowWriter` actors.
    """

    def __init__(
        self,
        trainer: Any,
        job: BlockingSubmittingJob,
        hold: contextlib.ExitStack,
        settings: Settings,
        writers: Sequence[Any],
    ) -> None:
        self._trainer = trainer
        self._job = job
        self._hold = hold
        self._settings = settings
        self._writers = itertools.cycle(writers)
        saved = tq.kv_list().get(_PARTITION, {}).get(_POSITIONS, {})
        self._next_position: int = saved.get("next", 0)
        self._positions: dict[str, int] = dict(saved.get("in_flight", {}))  # by uid
        self._in_flight: dict[str, str] = {}  # the names of groups that verl lacks, by uid
        self._needed: set[str] = set()  # those that this step's checkpoint may lack
        self._has_checkpoint = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._error: BaseException | None = None
        self._counts = Counter[str]()  # of the training rollouts since verl last logged
        self._occurrences = Counter[str]()  # of each task in a synchronous step
        self._failures = FailureStreak()
        self._validations = 0  # in flight
        self._stalled_polls = 0

        is_fresh = settings.fresh_rollouts
        # The job checks too, because the later checkpoints may have been deleted.
        if is_fresh is None and _goes_back(trainer):
            is_fresh = True
        self._groups = job.call(
            lambda: job.in_thread.begin(trainer.global_steps, settings.recipe, is_fresh=is_fresh)
        )
        with job.new_weights():  # verl has loaded them already
            pass
        FixedUpdates(trainer)
        _wrap(trainer, "on_sample_end", self._sample_end)
        _wrap(trainer, "on_step_end", self._step_end)
        _wrap(trainer.checkpoint_callback, "on_save", self._checkpoint_saved)
        # verl calls this while it waits for groups, which it would otherwise do for ever.
        _wrap(trainer.replay_buffer, "_sync_metadata_from_transfer_queue", self._raising)
        sync_metrics = trainer._consume_sync_metrics
        trainer._consume_sync_metrics = lambda: sync_metrics() | job.call(self._take_metrics)

    def _move_to(self, step: int) -> None:
        self._job.call(lambda: self._job.in_thread.move_to(step))

    def submit(self, prompts: Sequence[Prompt]) -> None:
        """Start or continue a training group for each prompt."""
        step = self._trainer.global_steps
        is_sync = self._settings.mode == "sync"
        if is_sync and step != self._job.step:
            self._occurrences.clear()
        plays = []
        for prompt in prompts:
            uid = prompt["uid"]
            if uid not in self._positions:  # After a resume, verl sends unfinished ones again.
                self._positions[uid] = self._next_position
                self._next_position += 1
            size = int(prompt.get("__rollout_n__", self._settings.group_size))
            sampling = {} if prompt.get("__do_sample__", True) else GREEDY
            content = _digest(prompt)
            if is_sync:
                self._occurrences[content] += 1
            place = [step, self._occurrences[content]] if is_sync else [0, self._positions[uid]]
            name = digest([place, content, size, sampling, self._settings.recipe])
            self._in_flight[uid] = name
            plays.append(partial(self._play, prompt, name, size, sampling))
        self._positions = {
            uid: position for uid, position in self._positions.items() if uid in self._in_flight
        }
        positions = {"next": self._next_position, "in_flight": self._positions}
        tq.kv_put(_POSITIONS, _PARTITION, tag=positions)
        self._move_to(step)
        self._start(plays)

    def validate(self, prompts: Sequence[Prompt]) -> None:
        """Start or continue the validation of these prompts."""
        by_size = defaultdict[int, list[Prompt]](list)
        # verl shuffles them, and the job continues an evaluation only if its order is the same.
        for prompt in sorted(prompts, key=_digest):
            size = prompt.get("__rollout_n__", self._settings.validation_group_size)
            by_size[int(size)].append(prompt)
        plays = [partial(self._evaluate, some, size) for size, some in by_size.items()]
        self._job.call(lambda: self._count_validations(len(plays)))
        self._start(plays)

    async def _count_validations(self, change: int) -> None:
        self._validations += change

    def finish(self) -> None:
        """Discard what no checkpoint needs, or the next run in this folder would train on it."""

        async def discard() -> None:
            if self._job.in_thread.is_at_checkpoint():
                return
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            await self._groups.forget(up_to_step=None, keep=())

        self._hold.close()
        self._job.call(discard)

    def _start(self, plays: Sequence[Callable[[], Awaitable[None]]]) -> None:
        """Run these functions in the job's thread, without waiting for them."""

        async def run(play: Callable[[], Awaitable[None]]) -> None:
            try:
                await play()
            except Exception as error:  # noqa: BLE001  raised in the trainer's thread
                self._error = self._error or error

        async def start() -> None:
            for play in plays:
                task = asyncio.create_task(run(play))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

        self._job.call(start)

    async def _play(self, prompt: Prompt, name: str, size: int, sampling: dict[str, int]) -> None:
        # verl resets the age of a prompt that it sends again, but this one keeps its tokens.
        step = self._job.in_thread.admit(name, len(self._in_flight) * size)
        tag = {"status": "running", "global_steps": step}
        await tq.async_kv_put(key=prompt["uid"], partition_id="train", tag=tag)
        group = await self._groups.submit(name, _task_of(prompt), size, sampling)
        await self._deliver({**prompt, "global_steps": step}, group, "train", step - 1)
        del self._in_flight[prompt["uid"]]

    async def _evaluate(self, prompts: Sequence[Prompt], size: int) -> None:
        tasks = [_task_of(prompt) for prompt in prompts]
        sampling: Any = self._settings.validation_sampling
        groups = await self._job.in_thread.evaluate(tasks, samples=size, sampling=sampling)
        await asyncio.gather(
            *(
                self._deliver(prompt, group, "val", prompt["global_steps"])
                for prompt, group in zip(prompts, groups, strict=True)
            )
        )
        await self._count_validations(-1)

    async def _deliver(self, prompt: Prompt, group: Group, partition: str, version: int) -> None:
        is_training = partition == "train"
        settings = self._settings if is_training else evolve(self._settings, filter_metric=None)
        rollouts: list[list[Output]] = [[] for _ in group]
        written = [False] * len(group)
        # Failures come last, because their reward must not outrank one that verl computes.
        for has_failed in sorted({rollout.error is not None for rollout in group}):
            some = [
                outputs_of(one, settings, version) if (one.error is not None) == has_failed else []
                for one in group
            ]
            rewards = await next(self._writers).put_rows.remote(prompt, some, partition)
            for member, reward in rewards.items():
                rollouts[member] = some[member]
                written[member] = True
                if reward is not None:
                    self._job.in_thread.note_reward(reward)
        if is_training:
            await self._check_progress(self._in_flight[prompt["uid"]], group, written)
        status = "finished" if written and all(written) else "failure"
        await tq.async_kv_put(key=prompt["uid"], partition_id=partition, tag={"status": status})
        if is_training:
            self._counts.update(
                rollouts=len(group),
                rows=sum(map(len, rollouts)),
                failed=sum(rollout.error is not None for rollout in group),
                left_out=written.count(False),
                truncated=sum(rows[0]["extra_fields"]["truncated"] for rows in rollouts if rows),
            )

    async def _check_progress(self, name: str, group: Group, written: Sequence[bool]) -> None:
        """Raise `SetupError` if group after group has no usable rollout."""
        # A weak policy may cause many timeouts, and many failures after a turn.
        has_failed = not any(
            rollout.end in LIMITS or (is_written and (rollout.error is None or rollout.turns))
            for rollout, is_written in zip(group, written, strict=True)
        )
        names = self._in_flight.copy().values()
        playing = {other for other in names if not self._groups.waits_for_weights(other)}
        if self._failures.note(name, playing, has_failed=has_failed):
            failed = self._failures.groups
            await self._groups.discard(*failed)
            raise SetupError(
                GAVE_UP,
                f"{len(failed)} groups in a row have no rollout that can be trained on. The last "
                f"one: {group[0].error or 'it was left out, and the log says why'}\nRepair the "
                "cause and start again.",
            )

    async def _end_stall(self) -> None:
        """Play a saved group afresh if verl needs more groups, and all wait for later weights.

        That happens if a repeated step drops more groups than it did before the restart.
        """
        names = list(self._in_flight.copy().values())
        all_wait = names and all(map(self._groups.waits_for_weights, names))
        self._stalled_polls = self._stalled_polls + 1 if all_wait and not self._validations else 0
        if self._stalled_polls >= _STALLED_POLLS:
            log.warning("A saved group starts over, because this step now needs more groups.")
            await self._groups.discard(names[0])

    async def _take_metrics(self) -> dict[str, float]:
        metrics: dict[str, float] = {name: self._counts.pop(name, 0) for name in _COUNTS}
        metrics |= {f"costs/{name}": cost for name, cost in self._job.in_thread.costs.items()}
        return {f"quiesce/{name}": value for name, value in metrics.items()}

    # Each hook runs in the trainer's thread, around the method of verl that it wraps.

    @contextlib.contextmanager
    def _raising(self) -> Iterator[None]:
        self._job.call(self._end_stall)  # This raises if the job has stopped.
        if self._error is not None:
            raise self._error
        yield

    @contextlib.contextmanager
    def _sample_end(self) -> Iterator[None]:
        self._stalled_polls = 0
        self._needed = set(self._in_flight.copy().values())
        self._move_to(self._trainer.global_steps)  # verl can skip a step's rollouts
        self._job.save()
        if self._settings.mode != "separate_async":  # The servers are about to sleep.
            self._pause()
        yield

    @contextlib.contextmanager
    def _checkpoint_saved(self) -> Iterator[None]:
        yield
        self._has_checkpoint = True  # Its snapshot must wait until the rollouts continue.

    @contextlib.contextmanager
    def _step_end(self) -> Iterator[None]:
        if self._settings.mode == "separate_async":
            self._pause()
        yield
        _wait_for_weights(self._trainer, self._settings)
        self._hold.close()
        if self._has_checkpoint:
            self._has_checkpoint = False
            self._job.checkpoint()
            self._job.call(partial(self._groups.forget, self._job.step, self._needed))

    def _pause(self) -> None:
        """Hold the rollouts, because HTTP calls bypass the gate that protects verl's servers."""
        settings = self._settings
        pause = self._job.new_weights(
            generations=settings.generations, timeout_s=settings.pause_timeout_s
        )
        self._hold.enter_context(pause)


class RowWriter:
    """An actor in which verl's own agent loop worker scores rollouts and writes their rows."""

    def __init__(self, *arguments: Any) -> None:
        self._worker = AgentLoopWorkerTQ.__ray_actor_class__(*arguments)

    async def put_rows(
        self, prompt: Prompt, rollouts: Sequence[Sequence[Output]], partition: str
    ) -> dict[int, float | None]:
        """Write a group's rows, and return the reward of each member that has any."""
        hidden = ("validate", "__rollout_n__", "__do_sample__")
        fields = {name: value for name, value in prompt.items() if name not in hidden}
        rewards: dict[int, float | None] = {}

        async def put(member: int, outputs: Sequence[Output]) -> None:
            if not outputs:
                return
            last = outputs[-1]
            uncut = last.pop(UNCUT, {})
            scored = AgentLoopOutput(**(last | uncut))
            parsed = [AgentLoopOutput(**output) for output in outputs]
            row = {**fields, "session_id": member}
            extra_info = {**(row.get("extra_info") or {}), "result": scored.extra_fields["result"]}
            try:
                # verl scores only the last output, and would pad its text to fit the others.
                await self._worker._compute_score([scored], kwargs=row | {"extra_info": extra_info})
            except ray.exceptions.RayTaskError as error:
                name = outputs[0]["extra_fields"]["rollout"]
                log.warning("%s is left out, because verl could not score it: %s", name, error)
                return
            parsed[-1].reward_score = scored.reward_score
            parsed[-1].extra_fields["reward_extra_info"] = scored.extra_fields["reward_extra_info"]
            await self._worker._agent_loop_postprocess(parsed, partition == "val", **row)
            rewards[member] = scored.reward_score

        await asyncio.gather(*itertools.starmap(put, enumerate(rollouts)))
        return rewards


def _rollout_defaults(config: Any) -> Any:
    """Return verl's default section `rollout`, whose references take their values from `config`."""
    text = resources.files("verl.trainer.config").joinpath("rollout/rollout.yaml").read_text()
    in_file = OmegaConf.to_container(OmegaConf.create(text, parent=config), resolve=True)
    # The file omits some settings, which a user can add with a plus sign.
    return OmegaConf.to_container(OmegaConf.merge(dataclasses.asdict(RolloutConfig()), in_file))


def _wait_for_weights(trainer: Any, settings: Settings) -> None:
    """Return once the servers have the weights, which verl's update may only have published."""
    is_separate = settings.mode == "separate_async"
    manager = trainer.standalone_checkpoint_manager if is_separate else trainer.checkpoint_manager
    manager.wait_for_weight_update()


def _item(column: Any, index: int) -> Any:
    if isinstance(column, NonTensorStack):
        return column[index].data
    return column.data if isinstance(column, NonTensorData) else column[index]


def _task_of(prompt: Prompt) -> Task:
    """Return a row's plain form. Its arrays and tensors are only how verl has batched it."""
    row = {name: prompt[name] for name in sorted(prompt) if name not in _NOT_IN_TASK}
    return EncodedTask(plain_task(row, "a row of verl's data set cannot be sent"))


def _digest(prompt: Prompt) -> str:
    return digest(_task_of(prompt))


def _goes_back(trainer: Any) -> bool:
    """Return whether the user has chosen to leave the training after the loaded checkpoint."""
    settings = trainer.config.trainer
    if settings.resume_mode != "resume_path":
        return bool(settings.resume_mode == "disable")
    latest = find_latest_ckpt_path(settings.default_local_dir)
    return latest is not None and int(latest.rsplit("_", 1)[1]) > trainer.global_steps


def _wrap(owner: object, method: str, hook: Callable[[], Any]) -> None:
    """Run each call of this object's method inside the context manager that `hook` returns."""
    setattr(owner, method, hook()(getattr(owner, method)))
