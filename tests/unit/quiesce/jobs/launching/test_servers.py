"""The server specs that a job sends to its workers."""

import pytest

from quiesce import CommandAgent
from quiesce.jobs.launching.servers import ServerContext, server_specs
from quiesce.sandbox import OverlaySandbox
from tests.sandboxes import needs_bubblewrap


def agent_spec(agent):
    return server_specs(agent=agent, model="http://127.0.0.1:9", tools={})[-1]


@needs_bubblewrap
def test_a_user_supplied_sandbox_can_be_sent_to_a_worker(tmp_path):
    agent = CommandAgent("true", options={"sandbox": OverlaySandbox(tmp_path)})
    assert b"OverlaySandbox" in agent_spec(agent).builder


def test_a_forkable_sandbox_needs_a_shared_folder(tmp_path):
    spec = agent_spec(CommandAgent("true", image=tmp_path, forkable=True))
    with pytest.raises(ValueError, match="shared_folder"):
        spec.build(ServerContext(tmp_path, None, "token", has_private_root=True))
