"""The trainer's state belongs to its checkpoint's step, and a job can go back to any checkpoint."""

import asyncio
import shutil

import pytest

from quiesce import BlockingJob, Job, Participant, SnapshotRejected
from quiesce.jobs.playing.stream_tasks import MAX_LATE_STEPS
from quiesce.object_store import BucketStore
from quiesce.storage.folder.store import FolderStore
from tests.jobs.support import options, tasks_of

pytestmark = pytest.mark.sampled(10)

TASKS = tasks_of(0, 8, turns=1)


class Trained(Participant):
    """The steps that were trained."""

    name = "trained"

    def __init__(self):
        self.steps = []

    async def commit(self, attempt):
        async with attempt.part() as part:
            part.records("steps")(self.steps)

    async def restore(self, restore):
        [self.steps] = restore.saved().records("steps")


class TrainedAtCut(Trained):
    commit = Participant.commit
    cut = Trained.commit


class Cache(Trained):
    belongs_to_checkpoint = False


class Pausing(Trained):
    async def prepare(self, attempt):
        pass


class Sampler:
    def __init__(self):
        self.drawn = 0
        self.steps = []

    def __iter__(self):
        while self.drawn < len(TASKS):
            self.drawn += 1
            yield TASKS[self.drawn - 1]

    def state_dict(self):
        return {"drawn": self.drawn, "steps": self.steps}

    def load_state_dict(self, state):
        self.drawn = state["drawn"]
        self.steps = state["steps"]


def job_in(folder, model, **more):
    return Job(folder, **options(model.url, group_size=1, **more))


async def push(job, model=None, **step):
    async with job.new_weights(**step):
        if model:
            model.version += 1


@pytest.mark.parametrize(
    ("kind", "steps"), [(Trained, [1]), (TrainedAtCut, [1]), (Cache, [1, 2]), (Pausing, [1, 2])]
)
async def test_state_comes_back_as_of_the_checkpoint_unless_it_opts_out(
    model, tmp_path, kind, steps
):
    async with job_in(tmp_path, model, participants=[state := kind()]) as job:
        for step in (1, 2):
            await job.play(step, tasks_of(step, 1, turns=1))
            state.steps.append(step)
            if step == 1:
                await job.checkpoint()
    async with job_in(tmp_path, model, participants=[state := kind()]) as job:
        assert (job.step, state.steps) == (1, steps)


@pytest.mark.parametrize("late", [1, 3])
@pytest.mark.parametrize("pushes", ["never", "before", "after"])
async def test_a_late_checkpoint_has_the_state_of_its_step(model, tmp_path, pushes, late):
    async with job_in(tmp_path, model, participants=[state := Trained()]) as job:
        for step in range(1, 3 + late):
            if pushes == "before":
                await push(job)
            await job.play(step, tasks_of(step, 1, turns=1))
            state.steps.append(step)
            if pushes == "after":
                await push(job)
        await job.checkpoint(step=2)
    async with job_in(tmp_path, model, participants=[state := Trained()]) as job:
        assert (job.step, state.steps) == (2, [1, 2])


@pytest.mark.parametrize("order", ["weights first", "checkpoint first", "late"])
async def test_a_trainer_that_plays_ahead_saves_the_state_of_the_trained_step(
    model, tmp_path, order
):
    async with job_in(tmp_path, model, participants=[state := Trained()]) as job:
        await push(job)
        await job.play(1, tasks_of(1, 1, turns=1))
        for step in (1, 2, 3):
            await asyncio.create_task(job.play(step + 1, tasks_of(step + 1, 1, turns=1)))
            state.steps.append(step)
            if (step, order) == (2, "checkpoint first"):
                await job.checkpoint(step=2)
            await push(job, step=step)
            if (step, order) in ((2, "weights first"), (3, "late")):
                await job.checkpoint(step=2)
    async with job_in(tmp_path, model, participants=[state := Trained()]) as job:
        assert (job.step, state.steps) == (2, [1, 2])


@pytest.mark.parametrize("streams", [False, True])
def test_a_late_checkpoint_has_its_state_if_updates_are_rare(model, tmp_path, streams):
    def job_with(state):
        tasks = {"tasks": TASKS} if streams else {}
        return BlockingJob(tmp_path, **options(model.url, participants=[state], **tasks))

    with job_with(state := Trained()) as job:
        with job.new_weights():
            pass
        stream = job.stream(1, max_staleness=3)
        for step in (1, 2):
            next(stream) if streams else job.play(step, tasks_of(step, 1, turns=1))
            state.steps.append(step)
        job.checkpoint(step=1)
    with job_with(state := Trained()) as job:
        assert (job.step, state.steps) == (1, [1])


async def test_a_checkpoint_that_is_too_late_is_refused_before_it_is_written(model, tmp_path):
    async with job_in(tmp_path, model, participants=[Trained()]) as job:
        for step in range(1, MAX_LATE_STEPS + 3):
            await job.play(step, tasks_of(step, 1, turns=1))
        with pytest.raises(ValueError, match="no longer"):
            await job.checkpoint(pytest.fail, step=1)
        await job.checkpoint(step=2)


async def train(job, model, *states, last=None):
    """Train a stream with a checkpoint after each step. Return the tasks' names in order."""
    names = []
    await push(job, model)
    async for [[rollout]] in job.stream(1, max_staleness=1):
        names.append(rollout.task["name"])
        for state in states:
            state.steps.append(job.step)
        await push(job, model)
        await job.checkpoint()
        if job.step == last:
            break
    return names


async def test_a_late_checkpoint_has_the_sampler_of_its_step(model, tmp_path):
    names = []
    async with job_in(tmp_path, model, tasks=(sampler := Sampler())) as job:
        async for [[rollout]] in job.stream(1, max_staleness=1):
            names.append(rollout.task["name"])
            sampler.steps.append(job.step)
            await push(job)
            if job.step == 5:
                await job.checkpoint(step=2)
                break
    async with job_in(tmp_path, model, tasks=(sampler := Sampler())) as job:
        names[2:] = await train(job, model, sampler)
    assert sampler.steps == [*range(1, 9)]
    assert sorted(names) == [task["name"] for task in TASKS]


@pytest.mark.parametrize("step", [0, 1, 5])
@pytest.mark.parametrize("data", [lambda: TASKS, lambda: iter(TASKS), Sampler])
async def test_a_stream_goes_back_to_any_checkpoint_and_samples_anew(model, tmp_path, data, step):
    def job_at(**more):
        tasks = data()
        states = [Trained(), *[tasks] * isinstance(tasks, Sampler)]
        return job_in(tmp_path, model, tasks=tasks, participants=states[:1], **more), states

    job, states = job_at()
    async with job:
        names = await train(job, model, *states, last=6)
    abandoned = model.version
    job, states = job_at(step=step)
    async with job:
        names[step:] = await train(job, model, *states, last=step + 1)
    job, states = job_at()
    async with job:
        assert job.step == step + 1
        names += await train(job, model, *states)
    assert sorted(names) == [task["name"] for task in TASKS]
    assert all(state.steps == [*range(1, 9)] for state in states)
    assert all(model.versions[f"{name}/0", 0] > abandoned for name in names[step:])


@pytest.mark.parametrize("has_positions", [True, False])
async def test_going_back_draws_the_samples_again_only_once(model, tmp_path, has_positions):
    async with job_in(tmp_path, model) as job:
        for step in (1, 2, 3):
            await job.play(step, tasks_of(step, 1, turns=1))
            if step != 2:
                await job.checkpoint()
    if not has_positions:  # as in the folder of an earlier release
        shutil.rmtree(tmp_path / "positions")
    for _ in range(2):
        async with job_in(tmp_path, model, step=1) as job:
            await job.play(2, tasks_of(2, 1, turns=1))
        assert model.calls["s2t0/0", 0] == 2


async def test_a_job_goes_back_from_its_bucket_alone(model, tmp_path):
    def job_on(disk, **more):
        store = BucketStore(f"file://{tmp_path}/bucket", tmp_path / disk)
        return job_in(store, model, tasks=TASKS, **more)

    (tmp_path / "bucket").mkdir()
    async with job_on("lost") as job:
        names = await train(job, model, last=6)
    async with job_on("new", step=1) as job:
        names[1:] = await train(job, model)
    assert sorted(names) == [task["name"] for task in TASKS]


async def test_a_position_that_the_key_has_not_signed_is_not_loaded(model, tmp_path):
    for folder, key in (("ours", b"k" * 32), ("other", None)):
        async with job_in(FolderStore(tmp_path / folder, key=key), model, tasks=TASKS) as job:
            await train(job, model, last=6)
    shutil.copy(tmp_path / "other/positions/step_1", tmp_path / "ours/positions")
    store = FolderStore(tmp_path / "ours", key=b"k" * 32)
    with pytest.raises(SnapshotRejected):
        async with job_in(store, model, tasks=TASKS, step=1):
            pass
