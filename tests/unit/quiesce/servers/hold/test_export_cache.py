"""In a pause, Gym servers refresh only the rollouts that have changed, and miss none (H4)."""

from __future__ import annotations

from quiesce.participants.gym.protocol import wire
from tests.gym_world import GymHarness, settle, until
from tests.unit.quiesce.servers.policy.support import Policy


async def test_agent_and_tool_changes_since_the_last_refresh_are_exported(tmp_path):
    world = GymHarness(tmp_path)
    agent, tools = world.agent._part, world.resource._part
    world.counter.open.clear()
    task = world.start()
    await until(lambda: world.resource.live_runs())  # The run is waiting for a tool.
    agent.refresh_changed()
    tools.refresh_changed()
    world.upstream.open.clear()
    world.counter.open.set()
    await until(lambda: len(world.upstream.asked) == 2)
    await settle()
    agent.refresh_changed()
    tools.refresh_changed()
    line = agent.export().lists["continuations"].entries["p7_g2"]
    assert line.last_committed_model_call_id == "call-1"
    assert line.resource_state_revisions == {"tools": 1}
    assert tools.export().lists["revisions"].entries == {"p7_g2": 1}
    world.upstream.open.set()
    assert (await task).status_code == 200


async def test_a_call_that_is_recorded_after_a_later_one_is_exported(tmp_path):
    """The agent's continuation does not change, because it already names the later call."""
    policy = Policy(tmp_path)
    part = policy.server._part
    await policy.call(2)
    policy.upstream.open.clear()
    first = policy.start(1)
    await until(lambda: len(policy.upstream.asked) == 2)
    line = wire.Continuation(1, "p7_g2", 0, "p7_g2", "call-2", {})
    policy.server._received.lists["continuations"].put("p7_g2", line)
    part.refresh_changed()
    assert part.export().lists["rows"].entries == {"p7_g2": ("p7_g2/call-2",)}
    policy.upstream.open.set()
    await first
    part.refresh_changed()
    rows = part.export().lists["rows"].entries
    assert rows == {"p7_g2": ("p7_g2/call-1", "p7_g2/call-2")}
