"""What the user runs: the manual's training loops, and the command `quiesce run`."""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import json
import math
from functools import partial

from attrs import define, field, frozen

import quiesce
from quiesce import cli
from tests.simulation.jobs.cases import FORKED, FORKED_TASK, GROUP_SIZE
from tests.simulation.jobs.machine import USER_CODE, Machine
from tests.simulation.jobs.user_code import MODEL_URL, TOOL_URL
from tests.simulation.model import MODEL_S
from tests.simulation.story import now_s

TRAIN_S = 2.0
PUSH_S = 0.5
CHECKPOINT_S = 0.5
FORK_ACTIONS = (None, "1000")


@frozen
class Sample:
    """A rollout as the user receives it.

    Attributes:
        name: The same with and without quiesce, such as "task3.1", "test.0" or "fork.1".
        result: What the agent returned, or None if it failed.
        trajectories: Only a `Job` gives these.
        token_counts: Only `quiesce run` gives these, of the prompts and of the replies.
        step: The step that trains on it, if any.
        server_error: Whether its row has that mark.
    """

    name: str
    task: dict
    result: dict | None
    reward: float | None
    trajectories: list | None = None
    token_counts: tuple[int, int] | None = None
    step: int | None = None
    server_error: bool = False
    received_s: float = math.inf

    @property
    def caller(self) -> str:
        """The name by which the servers know it. A fork has that of its parent."""
        return FORKED if self.name.startswith("fork") else self.name


@define
class Record:
    """What the user's program has written down, over all of its starts.

    Attributes:
        received: Every sample, including those of steps that a crash has undone.
        trained: The samples that the present weights contain, or the lines of the results file.
        checkpoints: What `trained` was at the checkpoint of each step.
        extras: The samples of the evaluation and of the forks, once each has finished.
        fork_parent: The result of the rollout that was forked.
        weights_of_extras: The versions that each unfinished one may have used.
        outdated_extras: How often one had to begin again, because a restart had other weights.
        updates_s: When each weight update was requested, and when its block began. If a crash
            came first, that is when it should have begun.
    """

    received: list[Sample] = field(factory=list)
    trained: list[Sample] = field(factory=list)
    checkpoints: dict[int, list[Sample]] = field(factory=lambda: {0: []})
    extras: dict[str, list[Sample]] = field(factory=dict)
    fork_parent: dict | None = None
    first_fork_s: float = math.inf
    weights_of_extras: dict[str, set[int]] = field(factory=dict)
    outdated_extras: int = 0
    updates_s: list[tuple[float, float]] = field(factory=list)

    def receive(self, group, name: str, step: int | None = None) -> list[Sample]:
        assert not any(getattr(it, "doubtful", False) for it in group)
        samples = [
            Sample(
                f"{name}.{n}",
                it.task,
                it.result,
                it.result and it.reward,
                it.trajectories,
                step=step,
                server_error=it.server_error,
                received_s=now_s(),
            )
            for n, it in enumerate(group)
        ]
        self.received += samples
        return samples

    def final(self) -> list[Sample]:
        return [*self.trained, *(sample for group in self.extras.values() for sample in group)]


def new_job(machine: Machine) -> quiesce.Job:
    setup = machine.case.setup
    user = machine.import_user_code()
    forking = {"forkable": setup.forks, "parallel_calls": not setup.forks}
    tool = {
        "replay": quiesce.Tool(user.app_by_header, **forking) if setup.forks else user.app,
        "codec": quiesce.Tool(user.app_by_header, codec=user.codec, **forking),
        "stateless": quiesce.Tool(mode="stateless"),
        "server": TOOL_URL,
        "attached": quiesce.Tool(
            mode="attach",
            attach=user.attach if setup.has_attach else None,
            close=user.close,
            parallel_calls=setup.parallel_calls,
        ),
    }.get(setup.tool)
    tools = {TOOL_URL: tool} if tool else {}
    if setup.judge == "declared":
        tools["http://judge"] = quiesce.Tool(mode="stateless")
    return quiesce.Job(
        machine.folder / "out",
        agent=user.agent,
        model=MODEL_URL,
        trained_models="policy" if setup.judge == "on_policy_server" else None,
        tools=tools,
        group_size=GROUP_SIZE,
        tasks=setup.tasks(machine.case.seed) if setup.entry == "stream" else None,
        workers=setup.workers,
        on_error=setup.on_error,
        config={"snapshot_attempt_interval_s": 1} if setup.saves_often else None,
    )


async def _push_weights(job, machine: Machine, record: Record, *, is_first=False) -> None:
    def is_down():
        return any(it.error == "restart" and now_s() < it.ended_s for it in machine.outages)

    requested_s = now_s()
    record.updates_s.append((requested_s, requested_s + MODEL_S))
    pushes = itertools.count()

    async def push():
        if next(pushes):  # The job has held the rollouts again, for a restarted server.
            record.updates_s.append((now_s() - MODEL_S, now_s()))
        else:
            record.updates_s[-1] = requested_s, now_s()
        for versions in record.weights_of_extras.values():
            versions.add(job.step)
        await asyncio.sleep(PUSH_S)
        while is_first and is_down():  # noqa: ASYNC110  A trainer waits for its server at a start.
            await asyncio.sleep(1)
        if is_down():
            raise ConnectionRefusedError
        machine.provider.version = job.step

    await job.new_weights(push, generations=machine.case.setup.generations)


async def train(job, machine: Machine, record: Record) -> None:
    """Train with a `Job`, or with the `PlainJob` that stands in for it."""
    setup = machine.case.setup
    tasks = setup.tasks(machine.case.seed)
    per_step = setup.groups_per_step

    async def played():
        for step in range(job.step + 1, setup.steps + 1):
            yield await job.play(step, tasks[(step - 1) * per_step :][:per_step])

    async def write_checkpoint():
        await asyncio.sleep(CHECKPOINT_S)
        record.checkpoints[job.step] = list(record.trained)

    async def evaluate():
        record.weights_of_extras["test"] = {job.step}
        task = setup.task("test", machine.case.seed)
        try:
            (group,) = await job.evaluate([task], samples=GROUP_SIZE)
        except quiesce.RolloutsFailed as failure:
            (group,) = failure.groups
        record.extras["test"] = record.receive(group, "test")

    streamed = partial(job.stream, per_step, max_staleness=setup.max_staleness)
    async with job, asyncio.TaskGroup() as background:
        machine.story.tell(f"the trainer starts from step {job.step}")
        record.trained = list(record.checkpoints[job.step])
        for name in record.weights_of_extras.keys() - record.extras.keys():
            record.outdated_extras += record.weights_of_extras.pop(name) != {job.step}
        await _push_weights(job, machine, record, is_first=True)
        if setup.evaluates and "test" not in record.extras:
            background.create_task(evaluate())
        async for groups in played() if setup.entry == "play" else streamed():
            machine.story.tell(f"the trainer receives step {job.step}")
            for group in groups:
                name = group[0].task["name"]
                record.trained += record.receive(group, name, job.step)
                if setup.forks and name == FORKED_TASK and "fork" not in record.extras:
                    turn = min(1, len(group[0].result["reply_ids"]))
                    record.weights_of_extras["fork"] = {job.step - 1}
                    record.fork_parent = group[0].result
                    record.first_fork_s = min(record.first_fork_s, now_s())
                    forks = await job.fork(group[0], turn, actions=FORK_ACTIONS)
                    record.extras["fork"] = record.receive(forks, "fork")
            await asyncio.sleep(TRAIN_S)
            await _push_weights(job, machine, record)
            if job.step % setup.checkpoint_every == 0:
                await job.checkpoint(write_checkpoint)


def quiesce_run(machine: Machine, record: Record, timeout_s: float) -> None:
    """Run the command, and read its results. Raises SystemExit unless it finishes all tasks."""
    setup = machine.case.setup
    tasks = machine.folder / "tasks.jsonl"
    tasks.write_text("".join(f"{json.dumps(it)}\n" for it in setup.tasks(machine.case.seed)))
    options = [
        f"--agent {USER_CODE}:agent --model {MODEL_URL} -n {GROUP_SIZE} --workers {setup.workers}",
        f"--tool shell={USER_CODE}:app" * (setup.tool == "replay"),
        f"--tool shell={TOOL_URL}" * (setup.tool == "stateless" or setup.proxies_sessions),
        "--tool-mode shell=attach" * (setup.tool == "attached"),
        "--tool-mode shell=stateless" * (setup.tool == "stateless"),
        "--parallel-calls shell=off" * (setup.tool == "attached" and not setup.parallel_calls),
        "--tool judge=http://judge --tool-mode judge=stateless" * (setup.judge == "declared"),
        "--trained-model policy" * (setup.judge == "on_policy_server"),
        f"--timeout {timeout_s:.1f}s" * setup.has_timeout,
        "--keep-going" * setup.starts_weak,
    ]
    out = machine.folder / "out"
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        status = cli.main(["run", str(tasks), "--out", str(out), *" ".join(options).split()])
    if status not in (0, 3):  # With 3, some tasks have failed.
        raise SystemExit(status, output.getvalue().splitlines()[-1])
    for line in map(json.loads, (out / "results.jsonl").read_text().splitlines()):
        task = json.loads(line["task"])
        name = f"{task['name']}.{line['sample']}"
        counts = line["prompt_tokens"], line["generated_tokens"]
        result = json.loads(line["result"]) if line["status"] == "ok" else None
        record.received.append(
            Sample(
                name,
                task,
                result,
                line["reward"],
                token_counts=counts,
                server_error=line["server_error"],
            )
        )
    record.trained = record.received
