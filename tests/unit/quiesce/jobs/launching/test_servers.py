"""The server specs that a job sends to its workers."""

from unittest import mock

import pytest

from quiesce import CommandAgent, Tool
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


def settings_of(root, **arguments):
    """Build the servers of a job in this process, and return their settings by name."""
    specs = server_specs(agent=lambda _: 1.0, model="http://127.0.0.1:9", **arguments)
    context = ServerContext(root, mock.Mock(), "t" * 32)
    return {spec.name: spec.build(context).gate.settings for spec in specs}


def test_a_jobs_arguments_reach_the_settings_of_its_servers(tmp_path):
    tools = {"search": Tool(url="http://127.0.0.1:10")}
    settings = settings_of(tmp_path, tools=tools, clock="real", max_masked=1)
    assert settings["search/0"].clock == "real"
    assert settings["agent/0"].call_retries
    assert not settings["agent/0"].waits_for_tools
    assert settings["agent/0"].unsaved_tools == {"search"}
    assert settings["search/0"].agents_rerun


@needs_bubblewrap
def test_a_jobs_turn_limit_reaches_a_program_unless_that_has_its_own(tmp_path):
    def specs(**options):
        agent = CommandAgent("true", image=tmp_path, options=options)
        return server_specs(agent=agent, model="http://127.0.0.1:9", tools={}, max_turns=3)

    app = specs()[-1].build(ServerContext(tmp_path / "root", mock.Mock(), "t" * 32))
    assert app.gate.settings.max_turns == 3
    with pytest.raises(ValueError, match="max_turns"):
        specs(max_turns=5)
