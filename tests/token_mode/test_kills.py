"""A job in token mode gets SIGKILL, and no snapshot has any of its tokens (F14.14)."""

import asyncio
import contextlib
import json
import os
import signal

import pytest

from quiesce.participants.gym.protocol.placement import home
from tests.jobs.model import served, until, wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone
from tests.token_mode.fake_sglang import Sglang
from tests.token_mode.trainer import LENGTH, ROLLOUTS, TURNS, job_in, train


class Experiment:
    """A trainer's folder and its model server, which outlives it."""

    def __init__(self, folder, model, url):
        self.folder = folder
        self.model = model
        self.url = url
        self.mode = "append_only"

    def trainer(self, workers=1):
        arguments = "run", self.url, self.mode, workers
        return python("-m", "tests.token_mode.trainer", *arguments, cwd=self.folder)

    def has_logged(self, tokens):
        """Return whether the log has this many tokens of each rollout, which end inside a reply."""
        finished, length = divmod(tokens, LENGTH)
        logged = set()
        for path in self.folder.glob("run/.rows/*/*.log"):
            with contextlib.suppress(OSError, ValueError, IndexError):  # It is being written.
                for line in filter(None, path.read_bytes().split(b"\n")):
                    if b"/session-policy" in line:
                        content = json.loads(line.split(b"\t")[1])
                        for progress in content["records"]["index"]["progress"]:
                            total = sum(count for _, count in progress["spans"])
                            if (progress["call"], total) == (finished + 1, length):
                                logged.add(content["rollout_id"])
        return len(logged) == ROLLOUTS

    def play_until(self, trainer, tokens):
        self.model.limit = tokens
        wait_until(lambda: self.has_logged(tokens) or trainer.poll() is not None)
        assert trainer.poll() is None, finish(trainer)

    def kill(self, pids):
        """Return once the model has stopped generating for these processes."""
        generations = set(self.model.open)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait_until_gone(pids)
        wait_until(lambda: generations.isdisjoint(self.model.open))

    def finish(self, trainer):
        self.model.limit = TURNS * LENGTH
        status, out, err = finish(trainer)
        assert status == 0, err
        return json.loads(out)

    def audit(self, output):
        """Check each token against its origin, and return how many calls and tokens continued."""
        used = []
        for rollout in output["rollouts"]:
            assert not rollout["regenerated"]
            assert len(rollout["sequences"]) == (1 if self.mode == "append_only" else TURNS)
            for sequence in rollout["sequences"]:
                ids = sequence["completion_ids"]
                for at in (at for at, is_trained in enumerate(sequence["mask"]) if is_trained):
                    origin = self.model.sampled[ids[at]]
                    assert origin.context == sequence["prompt_ids"] + ids[:at]
                    assert sequence["logprobs"][at] == -ids[at]
                    assert sequence["policy_versions"][at] == origin.version
                    used.append(ids[at])
        assert sorted(used) == sorted(self.model.sampled)
        assert len(used) == ROLLOUTS * TURNS * LENGTH
        assert output["costs"]["turns_redone"] == output["costs"]["start_overs"] == 0
        return output["counts"]["calls_continued"], output["counts"]["tokens_continued"]


@pytest.fixture
def experiment(tmp_path):
    model = Sglang()
    with served(model.app) as url:
        yield Experiment(tmp_path, model, url)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("mode", "workers"), [("append_only", 2), ("auto", 1)])
def test_replies_continue_after_each_kill_of_the_job(experiment, mode, workers):
    experiment.mode = mode
    for tokens in 4, LENGTH + 4, LENGTH + 8:
        with experiment.trainer() as trainer:
            experiment.play_until(trainer, tokens)
            experiment.kill([trainer.pid, *descendants(trainer.pid)])
        experiment.model.version = 1
    with experiment.trainer(workers) as trainer:
        assert experiment.audit(experiment.finish(trainer)) == (ROLLOUTS, 8 * ROLLOUTS)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("workers", [1, 2])
def test_replies_continue_after_a_kill_of_the_policy_servers(experiment, workers):
    with experiment.trainer(workers) as trainer:
        experiment.play_until(trainer, LENGTH + 4)
        policies = [pid for pid, name in descendants(trainer.pid).items() if "policy" in name]
        assert len(policies) == workers
        experiment.kill(policies)
        assert experiment.audit(experiment.finish(trainer)) == (ROLLOUTS, 4 * ROLLOUTS)


async def test_a_replica_continues_the_replies_of_a_lost_policy_server(experiment):
    job = job_in(experiment.folder / "run", experiment.url, experiment.mode, workers=2)
    experiment.model.limit = LENGTH + 4
    training = asyncio.create_task(train(job))
    await until(lambda: experiment.has_logged(LENGTH + 4) or training.done())
    homes = [home(f"p1_g{n}", ["policy/0", "policy/1"]) for n in range(ROLLOUTS)]
    moved = homes.count(homes[0])
    generations = set(experiment.model.open)
    await job._runtime.gym.leave(homes[:1])
    await until(lambda: len(generations - experiment.model.open) == moved)
    experiment.model.limit = TURNS * LENGTH
    assert experiment.audit(await training) == (moved, 4 * moved)
