"""`Job`: the object that a trainer uses."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Any, Literal, Self, cast, overload

import httpx
from attrs import evolve, frozen

from quiesce.engine.engine import Engine
from quiesce.engine.preemption import Notice
from quiesce.fsm.ports.config import Duration, EngineConfig, seconds
from quiesce.fsm.ports.outcome import Anchor, Refused, SaveOutcome, SnapshotRejected
from quiesce.fsm.ports.participant import Generations, IfDiverged, Participant
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.fsm.ports.store import Store
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.running.pause_steps import ActivePause
from quiesce.fsm.running.timing import now_s
from quiesce.fsm.tables.job import JOB, JOB_STEP
from quiesce.fsm.tables.rollout import POLICIES
from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent
from quiesce.jobs.checks.capacity import Capacity
from quiesce.jobs.checks.replica_check import check_replicas
from quiesce.jobs.checks.token_check import gives_tokens
from quiesce.jobs.cluster.settings import RayCluster, cluster_of
from quiesce.jobs.launching.loaded_code import CodeVersion
from quiesce.jobs.launching.servers import ServerSpec, model_urls, server_specs
from quiesce.jobs.launching.user_code import WorkerCode
from quiesce.jobs.lifecycle.archiving import Archive, ArchiveRetention
from quiesce.jobs.lifecycle.checkpoint_state import (
    CheckpointState,
    belongs_to_checkpoint,
)
from quiesce.jobs.lifecycle.engine import JobEngine
from quiesce.jobs.lifecycle.growth import CheckpointWarning
from quiesce.jobs.lifecycle.positions import Positions
from quiesce.jobs.lifecycle.runtime import Runtime, config_of, default_notices
from quiesce.jobs.lifecycle.weights import JobWeights, Update
from quiesce.jobs.options import AgentOptions, ConfigOptions, PolicyOptions
from quiesce.jobs.playing.controllers import (
    ControllerSettings,
    JobController,
    SourceKind,
    TaskSource,
    TrainingSink,
)
from quiesce.jobs.playing.experiment import Experiment, Rescore
from quiesce.jobs.playing.iterable_tasks import IterableLoader, IterableTasks
from quiesce.jobs.playing.same_weights import BaseModelCheck, trainer_digest
from quiesce.jobs.playing.side_rollouts import SideRollouts, saved_history
from quiesce.jobs.playing.steps import Steps
from quiesce.jobs.playing.stream import Stream
from quiesce.jobs.playing.stream_tasks import (
    MAX_LATE_STEPS,
    StreamSink,
    StreamTasks,
    VersionedLoader,
)
from quiesce.jobs.playing.task_reader import is_list, task_list
from quiesce.jobs.playing.verdicts import Keep
from quiesce.jobs.reporting.notices import report_restart, shorten_traceback
from quiesce.jobs.reporting.step_log import DroppedGroups, StepLog
from quiesce.jobs.reporting.step_metrics import Durations, group_metrics, timing_metrics
from quiesce.jobs.results import FailedReward, Group, Rollout, without_left_out
from quiesce.jobs.tools import Tools
from quiesce.jobs.workers.variables import DefaultClient, openai_url
from quiesce.models.apis.api import Action
from quiesce.models.sampling import Sampling, checked_sampling
from quiesce.models.trained_models import TrainedModels
from quiesce.participants.controller.loader import IfOther, StepLoader
from quiesce.participants.controller.steps import Task
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import DataPlane
from quiesce.participants.histories.archive import FOLDER
from quiesce.replay.thread_clock import ClockKind
from quiesce.storage.base.store import BaseStore
from quiesce.storage.folder.store import FolderStore
from quiesce.util.json_values import finite, to_builtins
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

log = logger("quiesce.job")

# The newest snapshot of each of this many checkpoints is retained, with its rollouts.
RETAINED_CHECKPOINTS = 3
CALLING_THREAD = ContextVar[int | None]("calling_thread", default=None)  # of a `BlockingJob`
OnError = Literal["retry", "return"]


@frozen
class _Running:
    engine: JobEngine
    source: Steps | Stream
    side_rollouts: SideRollouts
    weights: JobWeights


class Job:
    """Plays the rollouts of a training job, and continues them after a crash.

    Use it with `async with`. That starts the servers, and restores the job if its folder has a
    snapshot. Inside the block it logs every turn. When the block ends it takes a snapshot and
    stops the servers. SIGTERM does the same, and raises `Preempted`.

    Args:
        folder: Where the job is saved. A store, such as a `BucketStore`, works too.
        agent: A function of a task, async or blocking, that returns a reward or a result with
            `reward` in it. It runs in worker processes. A 'module:name', a `TerminalAgent`, a
            `CommandAgent` or a `VerifiersAgent` works too.
        model: The base URL of the model server, as the agent calls it, or a list of replicas.
        trained_models: The models that you train, as the agent names them. `*` matches any text.
            Other models on that server, such as a judge, are not trained on. By default the job
            stops if one rollout calls several.
        sampling: Parameters such as `{"temperature": 1.0}`, which replace the agent's own in each
            call to a trained model. If they change in a restart, saved groups start over.
        tools: For each name or URL that the agent calls, an ASGI app, its 'module:name', the URL of
            a running server, or a `Tool`.
        group_size: How many rollouts each task gets.
        tasks: The data set for `stream`: a list, any iterable, or a sampler that also has
            `state_dict` and `load_state_dict`. Leave it out to use `play`.
        epochs: How many times `stream` goes through `tasks`. None means forever.
        if_other: What a restore does if `tasks` has changed, as for `ListLoader`.
        step: The step of the checkpoint that you have loaded, if you choose it yourself. By default
            the job chooses, and `job.step` tells you which one to load.
        fresh_rollouts: Whether to play the tasks of all saved rollouts again. By default that
            happens if `step` goes back to before the newest checkpoint.
        rescore: Whether to compute the results of saved rollouts again, from the model's recorded
            replies. "rerun_tools" also executes their tools and steps again. By default that
            happens if the code or the behaviour of the agent has changed.
        fingerprint: What decides how you train, such as your configuration. Samples from weights
            that a crash has lost are used only if it is the same. The default is your script's
            code and its arguments.
        concurrency: The maximum number of training rollouts that play at once.
        workers: How many processes run agents.
        cluster: "ray" runs the servers on the Ray cluster of this node. The head's address, or a
            `RayCluster` with more options, works too. By default they run on this machine.
        data_plane: A TransferQueue that gets the tokens too, from `quiesce.transfer_queue.start` or
            `connect`, or the participant that saves it. No other job may use it.
        api_key: The key to send to the model server with calls that have none of their own.
        timeout_s: The time limit of each rollout, in seconds or as in "30m". Pauses and waits for a
            server do not count. A step returns a rollout that exceeds it as failed, whatever
            `on_error` is.
        max_turns: The most turns of each rollout. A function that calls the model again gets status
            403, and fails like one that runs out of time. A program, or an agent whose task has a
            verifier, is ended and checked.
        clock: With "active", the clock of a tool with `mode="replay"` leaves out downtime. With
            "real", it shows the true time, as an agent's clocks always do.
        on_error: With "return", a rollout that fails is returned with its tokens, and with
            `failed_reward`. With "retry", a step starts it over, which biases training, and
            `evaluate` and `fork` raise.
        failed_reward: The reward of a failed rollout. By default it is 0, and reading it raises if
            a rollout has earned less.
        max_start_overs: How many times a rollout may start over before it is given up.
        max_masked: How many rollouts a group may lack after outages. By default they are repeated,
            and the step raises if that keeps failing.
        keep_rollouts: Whether to keep finished rollouts in the folder, to read or fork them.
            An `Archive` limits their size or age, or moves them to a bucket.
        if_diverged: What to do with a saved rollout that the agent no longer reproduces.
        config: Keys of `Config` to change, such as `{"keep_latest": 3}`, or a `Config` with them.
        participants: Additional state of the trainer's process, to save in the same snapshots. It
            comes back as of `job.step`, unless it sets `belongs_to_checkpoint = False`.
        notices: What announces a preemption. The default is SIGTERM with 30 seconds of grace.
        policy_options: Additional arguments of `PolicyServer`, such as `pause_routes`. In a job,
            `token_mode` is "auto" by default.
        agent_options: Additional arguments of `AgentServer`.

    Raises:
        ValueError: An argument is wrong, or the agent or a tool cannot be sent to a worker.
        JobError: On entering, a server could not start, or those in `model` serve different models.
        SnapshotRejected: On entering, the snapshot is damaged or belongs to another kind of job.
    """

    _block: contextlib.AbstractAsyncContextManager[None]
    _running: _Running

    def __init__(
        self,
        folder: str | os.PathLike[str] | Store,
        *,
        agent: Agent,
        model: str | Sequence[str],
        trained_models: str | Sequence[str] | None = None,
        sampling: Sampling | None = None,
        tools: Tools | None = None,
        group_size: int = 1,
        tasks: Iterable[Task] | None = None,
        epochs: int | None = 1,
        if_other: IfOther = "raise",
        step: int | None = None,
        fresh_rollouts: bool | None = None,
        rescore: Rescore = False,
        fingerprint: object = None,
        concurrency: int = 256,
        workers: int = 1,
        cluster: RayCluster | str | None = None,
        data_plane: DataPlane | DataPlanePart | None = None,
        api_key: str | None = None,
        timeout_s: Duration | None = None,
        max_turns: int | None = None,
        clock: ClockKind = "active",
        on_error: OnError = "return",
        failed_reward: float | None = None,
        max_start_overs: int = 4,
        max_masked: int = 0,
        keep_rollouts: bool | Archive = True,
        if_diverged: IfDiverged = "start_over",
        config: EngineConfig | ConfigOptions | None = None,
        participants: Iterable[Participant] = (),
        notices: Sequence[Notice] | None = None,
        policy_options: PolicyOptions = {},  # noqa: B006  It is never changed.
        agent_options: AgentOptions = {},  # noqa: B006
    ) -> None:
        self._store: Store = (
            FolderStore(os.fspath(folder)) if isinstance(folder, str | os.PathLike) else folder
        )
        group_size = _at_least(1, "group_size", group_size)
        self._concurrency = _at_least(1, "concurrency", concurrency)
        step = None if step is None else _at_least(0, "step", step)
        check_choice("on_error", on_error, OnError)
        timeout_s = None if timeout_s is None else _time_limit_s(timeout_s)
        max_turns = None if max_turns is None else _at_least(1, "max_turns", max_turns)
        trained = TrainedModels.of(trained_models)
        parameters = checked_sampling(sampling)
        participants = list(participants)
        self._participants = [it for it in participants if not belongs_to_checkpoint(it)]
        self._checkpoint_states = [
            CheckpointState(it, step) for it in participants if belongs_to_checkpoint(it)
        ]
        self._copying_states = asyncio.Lock()
        specs = server_specs(
            max_masked=max_masked,
            agent=agent, model=model, tools={} if tools is None else tools, api_key=api_key,
            workers=_at_least(1, "workers", workers), trained_models=trained.names,
            agent_options=agent_options, policy_options=policy_options, timeout_s=timeout_s,
            sampling=parameters, clock=clock, max_turns=max_turns,
        )  # fmt: skip
        self._check_replicas = partial(check_replicas, model, api_key)
        cluster = cluster_of(cluster)
        specs = _with_default_client(specs, model)
        self._runtime = Runtime(self._store, specs, config_of(config), cluster, data_plane)
        self._tasks = None if tasks is None else _stream_tasks(tasks, epochs, if_other)
        self._capacity = Capacity(agent, self._concurrency, workers, is_local=not cluster)
        code = WorkerCode(agent, tools or {})
        for participant in filter(code.has_copy_of, participants):
            log.warning(
                "The workers that run the agent and its tools get copies of the participant %r. "
                "Only the trainer's is saved, so what they put into it is lost. Return that in the "
                "rollout's result, or keep it in a tool.",
                getattr(participant, "name", participant),
            )
        _check_rescore(rescore, keep_rollouts)

        def rescoring_specs() -> list[ServerSpec]:
            from quiesce.jobs.playing.rescoring import REFUSING_TURNS

            replay_specs = server_specs(
                agent=agent,
                model=model,
                tools=tools or {},
                api_key=api_key,
                workers=1 if cluster else workers,
                trained_models=trained.names,
                agent_options=agent_options,
                policy_options={**policy_options, **REFUSING_TURNS},
                timeout_s=timeout_s,
                max_turns=max_turns,
                sampling=parameters,
                clock=clock,
            )
            return _with_default_client(replay_specs, model)

        self._experiment = Experiment(
            folder=self._runtime.root,
            specs=specs,
            rescoring_specs=rescoring_specs,
            has_sandbox=isinstance(agent, CommandAgent | TerminalAgent),
            is_program=isinstance(agent, CommandAgent),
            concurrency=self._concurrency,
            rescore=rescore,
            goes_back=if_diverged == "go_back",
        )
        self._base_model = BaseModelCheck(model_urls(model), api_key)
        self._settings = ControllerSettings(
            group_size=group_size,
            policy=POLICIES[on_error],
            max_start_overs=max_start_overs,
            max_masked=max_masked,
            archive=self._runtime.root / FOLDER if keep_rollouts else None,
            trained=trained,
            sampling=parameters,
            max_turns=max_turns,
            checkpoint_step=step,
            code=CodeVersion(code.sources, self._runtime.root),
            trainer=trainer_digest(fingerprint),
            failed_reward=FailedReward(_finite_or_none("failed_reward", failed_reward)),
            fast_restore=bool(agent_options.get("fast_restore")),
            gives_tokens=partial(gives_tokens, model, api_key),
        )
        self._keep_rollouts, self._if_diverged = keep_rollouts, if_diverged
        self._retention = ArchiveRetention(keep_rollouts, self._store)
        self._checkpoint_warning = CheckpointWarning()
        self._notices = notices
        self._step = step or 0
        self._checkpoints = deque([self._step], maxlen=RETAINED_CHECKPOINTS)
        self._version = self._step  # the weights version that rollouts are labelled with
        self._play_task: asyncio.Task[Any] | None = None  # the task that called `play` last
        self._player: object = None  # the task or thread that has last waited for a step
        self._updater: object = None  # the one that has last sent weights
        self._trained = self._step  # the newest step of `new_weights` or `skip_update`
        self._positions = Positions(self._runtime.root, self._store, self._checkpoint_states)
        self._fresh_rollouts = fresh_rollouts
        self._has_gone_back = False
        self._durations = Durations()
        self._step_metrics: dict[str, float] = {}
        self._step_log = StepLog(self._runtime.root, self._settings.failed_reward.chosen)
        self._lifecycle = Machine(JOB)
        self._training = Machine(JOB_STEP)

    @property
    def step(self) -> int:
        """The last step whose rollouts were returned.

        Right after the job starts, it is the step of the checkpoint that you should load.
        """
        self._check_running()
        return self._step

    @property
    def engine(self) -> Engine:
        """The engine that saves the job."""
        return self._check_running().engine

    @property
    def costs(self) -> dict[str, float]:
        """What crashes and outages have cost so far, such as `turns_redone`, for your logger.

        `would_continue`, `would_run_again`, `would_go_back`, `would_start_over` and
        `would_repeat_effects` count the unfinished rollouts by what a crash would do to them, as
        of at most 30 s ago.
        """
        return self._check_running().engine.costs()

    def metrics(self, groups: Iterable[Group] | None = None) -> dict[str, float]:
        """Return a flat dict for a logger such as wandb, with the figures of the last step.

        It has the step's rewards, lengths, ends, marks, staleness and durations, the mean of each
        number in its results, and `costs`. The rewards cover every sample except outages, with
        `failed_reward` for a failure. docs/reference/recipes.md lists the keys.

        Args:
            groups: Describe these instead, such as those of an evaluation.
        """
        if groups is not None:
            return group_metrics(list(groups), self._settings.failed_reward.value, DroppedGroups())
        return self._step_metrics | {f"costs/{name}": cost for name, cost in self.costs.items()}

    async def play(self, step: int, tasks: Iterable[Task]) -> list[Group]:
        """Play the rollouts of one step, and return a group of them for each task.

        After a crash, call it with the same tasks. Finished rollouts are returned as they were, and
        the others continue from their last saved turn.

        A group lacks the rollouts whose agent has returned `{"left_out": reason}`, and is empty if
        all have.

        Args:
            step: `job.step + 1`. Steps count from 1, because step 0 is the model before training.
            tasks: Dicts, which may hold arrays, bytes, dates and images besides JSON values. A dict
                of two or more columns works too.

        Raises:
            ValueError: It is not the next step, or a task has a value that cannot be sent.
            Refused: A rollout kept failing. Call it again to repeat only that group, or
                leave its task out.
            SetupError: A key, a model's name or a bug fails every task alike, or a rollout has no
                sample, as after a long outage. Or no model server is left that has the current
                weights; see `new_weights`.
            JobError: The limit on open files is too low for so many rollouts at once, or
                `trained_models` does not fit the models that the agent calls.
        """
        source, tasks = self._check_running().source, task_list(tasks)
        if not isinstance(source, Steps):
            raise ValueError("This job was given `tasks`, so get its rollouts from job.stream().")
        _check_not_paused("play")
        step = _at_least(0, "step", step)
        if step != self._step + 1 and not self._checkpoints[-1] < step == self._step:
            raise ValueError(
                f"The next step is {self._step + 1}, not {step}. Loop from job.step + 1. If you "
                "have loaded another checkpoint, pass its step to Job(step=...)."
            )
        self._capacity.check(len(tasks) * self._settings.group_size)
        self._runtime.warn_if_version_is_unknown()
        self._play_task = asyncio.current_task()
        self._training.fire("play")
        began_s = now_s()
        self._running.engine.requested_step = step
        try:
            async with self._waiting():
                groups = await source.groups(step, tasks)
            dropped = source.dropped_groups(step)
            await self._running.engine.save_step()
            await self._log_step(step, groups, dropped)
        finally:
            self._training.fire("played")
        await self._set_step(step, groups, dropped, began_s)
        return without_left_out(groups)

    async def stream(
        self, groups_per_step: int, *, max_staleness: int = 1, keep: Keep | None = None
    ) -> AsyncIterator[list[Group]]:
        """Yield the groups of each step, while the rollouts of later steps keep playing.

        It needs `Job(tasks=...)`, and ends when those are used up, so the last step may have fewer
        groups. `job.step` is the step that was yielded last. Do not block the event loop while you
        train: use `asyncio.to_thread`, or `BlockingJob`.

        Args:
            groups_per_step: How many groups a step gets.
            max_staleness: How many steps the weights that sampled a token may lag behind the
                weights that are trained on it. With 0, training is on-policy.
            keep: A function of a finished group. If it returns false, the group is dropped and
                another task is drawn, until the step is full. It runs in the job's event loop.

        Raises:
            ValueError: The job was created without `tasks`.
            JobError: Rollouts keep failing, or the limit on open files is too low for them.
            SetupError: As in `play`.
        """
        source = self._check_running().source
        if not isinstance(source, Stream):
            raise ValueError("job.stream() needs a data set. Pass it to Job(tasks=...).")
        count = _at_least(1, "groups_per_step", groups_per_step)
        max_staleness = _at_least(0, "max_staleness", max_staleness)
        if keep is not None and not callable(keep):
            raise ValueError(f"keep must be a function of a group, not {keep!r:.80}.")
        self._capacity.check(source.most_rollouts(count, max_staleness))
        while True:
            _check_not_paused("stream")
            self._runtime.warn_if_version_is_unknown()
            step = self._step + 1
            began_s = now_s()
            self._running.engine.requested_step = step
            async with self._waiting():
                groups = await source.groups(step, count, max_staleness, keep)
            dropped = source.dropped_groups(step)
            if groups or dropped:
                await self._log_step(step, groups or [], dropped)
            if groups is None:
                return
            await self._set_step(step, groups, dropped, began_s, is_filtered=keep is not None)
            source.warn_if_blocked()
            yield without_left_out(groups)

    def skip_update(self, *, step: int | None = None) -> None:
        """Say that `job.step` has left the weights as they were, in place of `new_weights`.

        A stream then does not wait for that step's weights. No rollout is paused, and tokens keep
        the label of the last update. With `play`, it is not needed.

        Args:
            step: The step that was skipped, if you play the next step while you train.
        """
        source = self._check_running().source
        skipped = self._trained = self._trained_step(step)
        if isinstance(source, Stream):
            source.skip_update(skipped)

    @overload
    def new_weights(
        self,
        push: Callable[[], object],
        *,
        step: int | None = None,
        generations: Generations = "finish",
        timeout_s: Duration | None = None,
    ) -> Coroutine[Any, Any, ActivePause]: ...

    @overload
    def new_weights(
        self,
        *,
        step: int | None = None,
        generations: Generations = "finish",
        timeout_s: Duration | None = None,
    ) -> contextlib.AbstractAsyncContextManager[ActivePause]: ...

    def new_weights(
        self,
        push: Callable[[], object] | None = None,
        *,
        step: int | None = None,
        generations: Generations = "finish",
        timeout_s: Duration | None = None,
    ) -> Coroutine[Any, Any, ActivePause] | contextlib.AbstractAsyncContextManager[ActivePause]:
        """Pause all rollouts while the weights of `job.step` are loaded into the model servers.

        Write `await job.new_weights(lambda: push(weights))`, or load them in the block of
        `async with job.new_weights():`. Tokens that are sampled afterwards are labelled with that
        step. Do this once after a restore too, because the model servers may have other weights
        than the checkpoint.

        A model server that restarts gets no calls until it has the weights again. With `push`, the
        job sees to that. Otherwise the server waits for the next update, and a call that waits for
        rollouts raises `SetupError` if no server is left.

        Args:
            push: Loads the weights into every model server. It may be async. Otherwise it runs in
                a thread. The job calls it again for a restarted server, but only while you wait
                for rollouts, and never after it has returned another step.
            step: The step of the weights, if you play the next step while you train.
            generations: "finish" waits for model calls in flight. "freeze" pauses them, and needs
                `policy_options={"pause_routes": ...}`. "abort" ends them at once. In token mode
                they continue on the new weights, and otherwise they are generated again.
            timeout_s: How long rollouts get to stop, including any wait for a server that restarts.
                A `push` that has failed while a model server is down waits as long for it.

        Returns:
            The pause, whose `lost` says whether all rollouts were held throughout.

        Raises:
            PauseFailed: The rollouts could not be held, and no weights have been loaded.
            SetupError: A model server's prefix cache still holds what the old weights computed.
        """
        if push is not None and not callable(push):
            raise ValueError("new_weights() takes a function, such as `lambda: push(weights)`.")
        updating = self._updating(push, step, generations, timeout_s)
        return updating if push is None else _without_block(updating)

    async def checkpoint(
        self, save: Callable[[], object] = lambda: None, *, step: int | None = None
    ) -> SaveOutcome:
        """Write your checkpoint of `job.step`, and a snapshot that belongs to it.

        From then on, a restart continues after this step. Keep the previous checkpoint until this
        method has returned `Saved`. If you delete it sooner, tell the restarted job which
        checkpoint you have with `Job(step=...)`.

        Args:
            save: Writes the checkpoint. It may be async. Otherwise it runs in a thread. Leave it
                out if the checkpoint has just been written.
            step: The step of the checkpoint, if it is not `job.step`. Participants and a sampler
                are saved as they were after that step.

        Returns:
            The outcome of the snapshot's save.
        """
        if not callable(save):
            raise ValueError("checkpoint() takes a function, such as `lambda: save(weights)`.")
        async with self._checkpointing(step) as outcomes:
            written = save() if inspect.iscoroutinefunction(save) else await asyncio.to_thread(save)
            if inspect.isawaitable(written):
                await written
        return outcomes[0]

    async def save(self) -> SaveOutcome:
        """Take a snapshot now. Unlike `engine.save`, it first waits for a save in progress."""
        return await self._check_running().engine.save_in_turn()

    async def resize(self, workers: int) -> None:
        """Change the number of agent workers of a job on a cluster, while rollouts keep playing.

        New workers go to the nodes with the fewest servers, and get rollouts that start afterwards.
        A worker that is removed first hands its rollouts over to the others.

        Raises:
            ValueError: The job is not on a cluster, or no healthy worker would be left.
            JobError: The new workers could not start. The job continues without them.
        """
        running = self._check_running()
        _check_not_paused("resize")
        try:
            await self._runtime.launcher.resize(running.engine, _at_least(1, "workers", workers))
        finally:
            await running.source.rl.refresh_agents()

    async def evaluate(
        self, tasks: Iterable[Task], *, samples: int = 1, sampling: Sampling | None = None
    ) -> list[Group]:
        """Play rollouts that belong to no step, and return a group of them for each task.

        To evaluate during training, call it in a separate asyncio task. Inside
        `job.engine.paused(...)`, these rollouts have the model servers to themselves and see a
        single version of the weights.

        After a crash, the same call at the same step continues them, unless they have used weights
        that no checkpoint has.

        Args:
            tasks: As for `play`.
            samples: How many rollouts each task gets.
            sampling: Parameters to change for these rollouts, such as `{"temperature": 0}`. The
                job's other parameters still apply.

        Raises:
            RolloutsFailed: Some have failed, and `on_error` is "retry".
            SetupError: As in `play`.
        """
        side_rollouts = self._check_running().side_rollouts
        self._check_not_updating("evaluate")
        tasks = task_list(tasks)
        samples = _at_least(1, "samples", samples)
        self._capacity.check(len(tasks) * samples)
        self._runtime.warn_if_version_is_unknown()
        raises = self._settings.policy is POLICIES["retry"]
        record = partial(self._log_step, self._step, is_evaluation=True)
        async with self._waiting():
            return await side_rollouts.evaluate(
                tasks, samples, checked_sampling(sampling), raises=raises, record=record
            )

    async def fork(
        self,
        rollout: Rollout | str,
        turn: int | None = None,
        *,
        n: int | None = None,
        actions: Sequence[Action | None] | None = None,
    ) -> Group:
        """Play new rollouts that share the first turns of another one, and return them.

        The forks belong to no training step, and survive a crash as those of `evaluate` do. In
        `Rollout.row`, the column `shared` marks the turns that came from the parent. Tools with
        state must be `Tool(forkable=True)`.

        Args:
            rollout: The parent or its id. It may be finished, or still playing.
            turn: How many turns the forks share. The default is all that are finished.
            n: How many forks. The default is `group_size`, or one for each action.
            actions: What the model says next in each fork. None asks the model.

        Raises:
            ValueError: There is no such rollout or turn.
            Refused: The rollout cannot be forked.
            JobError: As in `evaluate`.
        """
        running = self._check_running()
        self._check_not_updating("fork")
        name = rollout.id if isinstance(rollout, Rollout) else rollout
        entry, parent = running.source.rl.ledger.get(name), None
        if entry is not None and entry.state == "dispatched":
            with contextlib.suppress(Refused):  # it has just finished
                parent = await running.source.rl.history(name)
        parent = parent or await saved_history(self._runtime.root, name, self._retention.bucket)
        self._runtime.warn_if_version_is_unknown()
        n = self._settings.group_size if n is None and actions is None else n
        raises = self._settings.policy is POLICIES["retry"]
        async with self._waiting():
            return await running.side_rollouts.fork(parent, turn, n, actions, raises=raises)

    async def __aenter__(self) -> Self:
        if self._lifecycle.state != JOB.initial:
            raise ValueError("A Job can be entered once. Make another one with the same folder.")
        self._lifecycle.fire("enter")
        self._block = self._run()
        await self._block.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        is_handled = await self._block.__aexit__(kind, error, traceback)
        if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
            shorten_traceback(self._runtime.root, error)
        return is_handled

    @contextlib.asynccontextmanager
    async def _run(self) -> AsyncIterator[None]:
        """Start the servers, restore, and save periodically while the block runs."""
        await self._check_replicas()
        async with self._runtime as runtime, contextlib.AsyncExitStack() as stack:
            stack.callback(self._lifecycle.fire, "exit")
            source = self._source()
            engine = await runtime.open(
                source.rl,
                participants=[*self._participants, *self._checkpoint_states],
                anchor=lambda: Anchor(self._checkpoints[-1], f"step {self._checkpoints[-1]}"),
                kept_anchors=lambda: self._checkpoints,
            )
            await runtime.launcher.start()
            await self._restore(runtime, engine, source)
            engine.listen(self._checkpoint_warning.note)
            if self._keep_rollouts:
                stack.enter_context(self._step_log.opened())
            await stack.enter_async_context(self._retention.running(source.rl.archive))
            if isinstance(source, Stream):
                stack.push_async_callback(source.stop)
            side_rollouts = SideRollouts(source.rl, self._concurrency, source.row_check)
            stack.push_async_callback(side_rollouts.stop)
            await side_rollouts.start(self._step)
            if not self._step:
                await stack.enter_async_context(self._base_model.running(source, side_rollouts))
            if source.rl.restarts.is_restart:
                restart = await source.rl.restarts.publish(source.rl.incarnation, self._step)
                slow = await source.rl.slow_reasons(source.rl.ledger.unfinished_entries())
                report_restart(runtime.root, restart, slow)
            await stack.enter_async_context(runtime.writing_ahead(engine, source.rl))
            async with runtime.running(
                engine, default_notices() if self._notices is None else self._notices
            ):
                weights = JobWeights(
                    engine, runtime.gym, runtime.gym_part, lambda: self._trained < self._step
                )
                self._running = _Running(engine, source, side_rollouts, weights)
                self._lifecycle.fire("restored")
                try:
                    yield
                finally:
                    self._lifecycle.fire("exit")
                    side_rollouts.keep_all()
                    await weights.stop()

    @contextlib.asynccontextmanager
    async def _updating(
        self,
        push: Callable[[], object] | None,
        step: int | None,
        generations: Generations,
        timeout_s: Duration | None,
    ) -> AsyncIterator[ActivePause]:
        """Run `push` and then the block as one weight update."""
        running = self._check_running()
        version = self._trained = self._trained_step(step)
        if self._checkpoints[-1] < version < self._step:  # Training lags behind `job.step`.
            async with self._copying_states:
                await self._note_step(version)
        update = Update(version, push, generations, timeout_s)
        async with running.weights.updating(update, is_newest=version == self._step) as active:
            self._lifecycle.fire("update")
            self._updater = _caller()
            running.side_rollouts.advance(self._step, version)
            try:
                await running.source.rl.flush_log()  # It says which weights evaluations have used.
                if push is not None:
                    await running.weights.push(update)
                yield active
            finally:
                self._lifecycle.fire("updated")
        self._version = version
        if isinstance(running.source, Stream):
            running.source.set_version(version)

    @contextlib.asynccontextmanager
    async def _waiting(self) -> AsyncIterator[None]:
        """Enclose the trainer's wait for rollouts."""
        async with self._running.weights.waiting(is_updater=_caller() == self._updater):
            await self._base_model.until_checked()
            yield

    async def _set_step(
        self,
        step: int,
        groups: list[Group],
        dropped: DroppedGroups,
        began_s: float,
        *,
        is_filtered: bool = False,
    ) -> None:
        """Move on to the step whose groups the trainer has waited for since `began_s`."""
        self._player = _caller()
        # A trainer that never calls `new_weights` may load this step's weights at any time.
        self._running.side_rollouts.advance(step, None if self._updater else step)
        await self._running.source.rl.flush_log()
        async with self._copying_states:  # A checkpoint in the background must not get this step.
            if self._step < step:
                await self._note_step(self._step)
            await self._running.weights.note_step()
            self._step = step
        returned = without_left_out(groups)
        durations_s = self._durations.take(returned, self._running.source.rl.ledger.get)
        timing = timing_metrics(returned, step, durations_s, now_s() - began_s)
        figures = group_metrics(
            groups, self._settings.failed_reward.value, dropped, is_filtered=is_filtered
        )
        self._step_metrics = figures | timing
        self._checkpoint_warning.check(step - self._checkpoints[-1])

    async def _note_step(self, step: int) -> None:
        """Take the trainer's present state as that after this step, for a checkpoint of it."""
        if isinstance(source := self._running.source, Stream):
            source.tasks.note_step(step)
        for state in self._checkpoint_states:
            await state.note_step(step)

    async def _log_step(
        self,
        step: int,
        groups: list[Group],
        dropped: DroppedGroups | None = None,
        *,
        is_evaluation: bool = False,
    ) -> None:
        if self._keep_rollouts:
            incarnation = self._running.source.rl.incarnation
            await self._step_log.add(
                step, groups, incarnation, is_evaluation=is_evaluation, dropped=dropped
            )

    def _source(self) -> Steps | Stream:
        """Build what plays the job's rollouts: `Stream` with a data set, else `Steps`."""
        parts = self._runtime.plane, self._runtime.barrier, self._runtime.gym
        controller = partial(JobController, *parts, settings=self._settings)
        if (tasks := self._tasks) is not None:
            rl = controller(source=tasks, sink=StreamSink(self._durations, tasks))
            return Stream(rl, tasks, concurrency=self._concurrency)
        loader = StepLoader()
        source = TaskSource(loader, SourceKind.STEPS)
        rl = controller(source=source, sink=TrainingSink(self._durations))
        return Steps(rl, loader, concurrency=self._concurrency)

    async def _restore(self, runtime: Runtime, engine: JobEngine, source: Steps | Stream) -> None:
        """Restore the snapshot for the trainer's checkpoint, if any, and continue from its step."""
        step = self._settings.checkpoint_step
        chooses = step is not None and getattr(self._store, "unrestored", None)

        # A position has no rollouts, and only the participants that belong to the checkpoint.
        wants_more = self._fresh_rollouts is False or self._participants
        has_snapshot = wants_more and step in await self._saved_steps()
        position = None if step is None or has_snapshot else await self._positions.read(step)
        anchors: list[int] = []  # the steps of the snapshots that were considered, newest first

        def up_to_step(anchor: Anchor) -> bool:
            anchors.append(anchor.step)
            if position is not None and anchors[0] > self._step:
                self._positions.go_back_to(position, source.rl)
                return True
            return anchor.step <= self._step

        try:
            restored = await runtime.restore(
                engine,
                anchor=up_to_step if chooses else None,
                if_none="raise" if chooses else "start",
                if_diverged=self._if_diverged,
            )
        except SnapshotRejected as error:
            error.add_note(
                "A Job takes the previous snapshot if you rename a damaged one from snapshot_... "
                "to quarantine_snapshot_.... To begin again instead, give the job another folder."
            )
            raise
        if step is None and restored.anchor is not None:
            self._step = self._version = self._trained = restored.anchor.step
        self._has_gone_back = bool(anchors) and anchors[0] > self._step
        saved_steps = await self._saved_steps()
        self._checkpoints.clear()
        self._checkpoints.extend(
            [*(saved for saved in saved_steps if saved < self._step), self._step]
        )
        for state in self._checkpoint_states:
            await state.note_step(self._step)
            state.prepare_checkpoint(self._step)
        await source.start(self._step)
        await source.row_check.start()
        if self._has_gone_back if self._fresh_rollouts is None else self._fresh_rollouts:
            source.rl.discards.forget_groups()
            if isinstance(source, Stream):
                await source.tasks.forget_rejections(source.rl)
            why = "the job goes back" if self._has_gone_back else "fresh_rollouts is set"
            await source.redraw(source.rl.waiting_groups(), why)
        await source.rl.start_doubtful_over(source.rl.ledger.unclaimed())
        if await self._experiment.adopt(source.rl):
            why = "other results do not lead to the lost weights that have sampled them"
            await source.redraw(await source.rl.groups_of_lost_weights(), why)
        if self._has_gone_back:
            await engine.save_in_turn()  # The next start could not tell that this one went back.
            await self._positions.remove_after(self._step)
        if restored.anchor is None or not await self._positions.read(self._step):
            await self._positions.write(self._step, source.rl)

    async def _saved_steps(self) -> Sequence[int]:
        """Return the steps of the checkpoints that have a snapshot."""
        return await self._store.anchor_steps() if isinstance(self._store, BaseStore) else []

    @contextlib.asynccontextmanager
    async def _checkpointing(self, step: int | None) -> AsyncIterator[list[SaveOutcome]]:
        """Let the trainer write its checkpoint of `step`, then take a snapshot.

        The yielded list receives the outcome of that save when the block ends.
        """
        running = self._check_running()
        trained = self._trained_step(None) if step is None else self._played_step(step)
        is_late = self._is_late(trained)
        source = running.source
        has_sampler = isinstance(self._tasks, IterableTasks) and self._tasks.loader.reader.has_state
        is_forgotten = is_late and trained < self._step - MAX_LATE_STEPS
        if is_forgotten and (has_sampler or self._checkpoint_states):
            raise ValueError(
                f"The job no longer has the state of its participants or its sampler after step "
                f"{trained}. Call checkpoint() within {MAX_LATE_STEPS} steps of that step."
            )
        # If only the checkpoint survives a crash, a snapshot must know which groups it used.
        saves_first = isinstance(source, Stream) or bool(self._checkpoint_states)
        async with self._copying_states:
            if isinstance(source, Stream):
                await source.tasks.prepare_checkpoint(source.rl, trained, is_late=is_late)
            for state in self._checkpoint_states:
                if not is_late:
                    await state.note_step(trained)
                state.prepare_checkpoint(trained)

        async def commit() -> None:
            if trained > self._checkpoints[-1]:
                self._checkpoints.append(trained)
                # The release would end the tail of an earlier checkpoint's snapshot (F14.2).
                await running.engine.save_in_commit()
                await source.saved(trained)
                await self._positions.write(trained, source.rl)

        writing = running.engine.checkpointing(trained, commit, saves_first=saves_first)
        async with writing as outcomes:
            yield outcomes

    def _is_late(self, step: int) -> bool:
        """Return whether the trainer has trained further steps since this one of its checkpoint.

        Otherwise it has played ahead. That shows in the steps that it sends weights for, or before
        those in another task or thread that waits for the rollouts.
        """
        if step == self._step or self._trained > step:
            return step < self._step
        plays_beside = self._player != (self._updater or _caller())
        if self._trained < step and plays_beside:
            self._training.fire("older")
        return self._training.state != "ahead"

    def _played_step(self, requested: object) -> int:
        step = _at_least(self._checkpoints[-1], "step", requested)
        if step > self._step:
            raise ValueError(f"Step {step} has not been played. The last one is {self._step}.")
        return step

    def _trained_step(self, requested: int | None) -> int:
        """Return the step that the trainer's weights belong to: `requested`, or else `job.step`.

        Raises ValueError if that step was not played, or if `requested` is None although rollouts
        play during training. `job.step` may then be ahead of the weights.
        """
        if requested is not None:
            step = self._played_step(requested)
            self._training.fire("older" if step < self._step else "last")
            return step
        in_background = self._play_task not in (None, asyncio.current_task())
        if self._training.state != "in_step" or (in_background and self._step > self._version + 1):
            raise ValueError(
                "Steps are played ahead of training, as in another asyncio task, so the job cannot "
                "tell which step has been trained. Pass step=... to new_weights() and checkpoint()."
            )
        return self._step

    def _check_not_updating(self, method: str) -> None:
        """Raise ValueError if `method` was called inside the block of `new_weights`."""
        if self._lifecycle.state == "updating" and enclosing_pause() is not None:
            raise ValueError(f"The weights are changing. Call job.{method}() after new_weights().")

    def _check_running(self) -> _Running:
        """Return the running job's components, or raise ValueError if it is not running."""
        if self._lifecycle.state not in ("running", "updating"):
            raise ValueError("The job is not running. Use it inside `async with Job(...) as job:`.")
        return self._running


async def _without_block[T](manager: contextlib.AbstractAsyncContextManager[T]) -> T:
    async with manager as value:
        return value


def _caller() -> object:
    return CALLING_THREAD.get() or asyncio.current_task()


def _finite_or_none(name: str, value: float | None) -> float | None:
    if value is None:
        return None
    if finite(to_builtins(value)) is None:
        raise ValueError(f"{name} must be a finite number, not {value!r:.80}.")
    return float(value)


def _at_least(least: int, name: str, argument: object) -> int:
    """Return `argument` as an int of at least `least`, or raise a ValueError that cites `name`."""
    value = to_builtins(argument)
    if type(value) is not int or value < least:
        raise ValueError(
            f"{name} must be a whole number of at least {least}, not {argument!r:.80}."
        )
    return value


def servers_of(job: Job) -> tuple[Sequence[ServerSpec], Sequence[str]]:
    """Return the servers that a job would start, and the names of its trained models."""
    return job._runtime.specs, job._settings.trained.names


def _time_limit_s(argument: Duration) -> float:
    if isinstance(argument, str | timedelta):
        return seconds("timeout_s", argument)
    if (finite(to_builtins(argument)) or 0) <= 0:
        raise ValueError(f"timeout_s must be a positive number, not {argument!r:.80}.")
    return argument


def _with_default_client(specs: list[ServerSpec], model: str | Sequence[str]) -> list[ServerSpec]:
    models = [model] if isinstance(model, str | httpx.URL) else model
    client = DefaultClient([httpx.URL(openai_url(str(url))) for url in models])
    return [evolve(spec, model_access=client) if spec.kind == "agent" else spec for spec in specs]


def _check_rescore(rescore: object, keep_rollouts: bool | Archive) -> None:
    if rescore not in (False, True, "rerun_tools"):
        raise ValueError(f'rescore must be True, False or "rerun_tools", not {rescore!r:.80}.')
    if rescore and not keep_rollouts:
        raise ValueError("rescore needs the recorded replies. Leave out keep_rollouts=False.")


def _stream_tasks(tasks: Iterable[Task], epochs: int | None, if_other: IfOther) -> StreamTasks:
    if is_list(tasks):
        return StreamTasks(VersionedLoader(cast("Sequence[Task]", tasks), epochs, if_other))
    epochs = None if epochs is None else _at_least(1, "epochs", epochs)
    return IterableTasks(IterableLoader(tasks, epochs, if_other))


def _check_not_paused(method: str) -> None:
    """Raise ValueError if `method` was called inside a block that pauses rollouts."""
    if enclosing_pause() is not None:
        raise ValueError(
            "Rollouts are paused inside the enclosing `with` block, such as new_weights(). Call "
            f"job.{method}() after that block."
        )
