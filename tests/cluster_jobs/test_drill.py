"""One job on a bucket loses, gains and drains a node, and is then restored on other machines."""

import pytest

from tests.cluster_jobs.nodes import Trainer
from tests.jobs.model import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

# The prompts are long, so that the log has several objects in the bucket.
TASKS = [{"name": f"{number} " + "word " * 6000, "turns": 10} for number in range(9)]
ROLLOUTS = 2 * len(TASKS)


def test_the_samples_equal_those_of_an_undisturbed_job(cluster, model):
    saved = []  # Each model call in a snapshot, with the number of times it had been made by then.

    def play_until(turn):
        model.holds = lambda _, at: at >= turn
        wait_until(lambda: trainer.call("save()") == [turn] * ROLLOUTS)
        saved.extend((call, count) for call, count in model.calls.items() if call[1] < turn)

    cluster.start(3)
    bucket = cluster.start_bucket()

    trainer = Trainer(cluster, "undisturbed", model, "cluster=None")
    trainer.call(f"play({TASKS})")
    undisturbed = trainer.call("played()")
    assert (trainer.finish(), len(undisturbed)) == (0, ROLLOUTS)
    model.calls.clear()

    model.holds = lambda *_: True
    trainer = Trainer(cluster, "disturbed", model, f"{bucket}, workers=3")
    trainer.call(f"play({TASKS})")
    play_until(2)
    assert all(node.servers() for node in cluster.nodes)

    # This node has an agent server, a policy server, and the only server of the tool.
    lost, servers = cluster.node_of("localhost-9/0"), cluster.servers()
    lost.power_off()
    play_until(4)
    wait_until(lambda: cluster.servers() == servers)

    added = cluster.add_node()
    trainer.call("job.resize(4)")
    assert added.servers() == {"agent/3"}

    drained, servers = cluster.node_of("localhost-9/0"), cluster.servers()
    assert trainer.call(f"drain({drained.address!r})")
    wait_until(lambda: not drained.servers() and cluster.servers() == servers)
    play_until(7)

    for node in cluster.nodes:
        node.close()
    wait_until(lambda: not model.held)
    cluster.start(2, "--num-cpus=0")
    model.release()
    trainer = Trainer(cluster, "disturbed", model, f"{bucket}, workers=2")
    trainer.call(f"play({TASKS})")
    assert trainer.call("played()") == undisturbed
    assert [call for call, count in saved if model.calls[call] != count] == []
    assert trainer.finish() == 0
