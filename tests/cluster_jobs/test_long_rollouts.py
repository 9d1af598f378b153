"""The reference job with faults injected mid-rollout. SAMPLE=all runs it at full size."""

import os
import signal

import pytest

from benchmarks import workload
from benchmarks.model import NEVER, Model
from tests.cluster_jobs.nodes import RELAY, Trainer
from tests.jobs.model import served, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1800)]

SHAPE = workload.Shape(256 if os.environ.get("SAMPLE") == "all" else 16, waiting_groups=0)
OPTIONS = (
    "agent=workload.agent, group_size=8, "
    "tools={'shell': quiesce.Tool(workload.SHELLS, codec=workload.SHELLS, replicas=2)}"
)


def test_every_token_logprob_and_reward_is_right(cluster):
    def play_until(turn):
        wait_until(lambda: len(model.calls) >= turn * SHAPE.rollouts)

    def start(workers):
        trainer = Trainer(cluster, "long", model, f"{OPTIONS}, workers={workers}")
        trainer.call(f"play({SHAPE.tasks()})")
        return trainer

    cluster.start(3)
    model = Model(SHAPE)
    model.call_s = 0.3
    model.hold_from(NEVER)
    with served(model, cluster.services.address) as model.url:
        trainer = start(workers=3)
        play_until(10)
        cluster.nodes[1].signal(RELAY, signal.SIGKILL)
        play_until(20)
        assert trainer.call(f"drain({cluster.nodes[2].address!r})")
        wait_until(lambda: not cluster.nodes[2].servers())
        play_until(40)
        trainer.send("crash()")
        trainer.wait()

        trainer = start(workers=2)
        workload.check_rows(trainer.call("checksums()"), SHAPE.members())
        print(len(model.calls), "model calls;", trainer.call("job.costs"))
        assert trainer.finish() == 0
