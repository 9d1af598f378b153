"""`quiesce replay` with `Job` agents that are not plain functions."""

import asyncio
import json
from functools import partial

import pytest

from quiesce import Job, Saved, TerminalAgent, VerifiersAgent
from quiesce.cli import main
from tests.jobs.model import Model, until
from tests.jobs.terminal_agents import follow
from tests.sandboxes import needs_bubblewrap


async def list_files(task, terminal):
    await terminal.exec("ls")


def score(reward, task):
    return reward


SAME, CHANGED, PARTIAL = TerminalAgent(follow), TerminalAgent(list_files), partial(score, 1.0)
VERIFIERS = VerifiersAgent.__new__(VerifiersAgent)  # The constructor needs the verifiers package.


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Return a root that holds a `TerminalAgent` rollout saved in its second turn."""
    folder, image = tmp_path_factory.mktemp("job") / "root", tmp_path_factory.mktemp("image")

    async def save(model):
        model.holds = lambda _, turn: turn == 1
        agent, config = TerminalAgent(follow, image=image), {"snapshot_attempt_interval_s": 3600}
        async with Job(folder, agent=agent, model=model.url, config=config) as job:
            task = {"name": "task", "instruction": "echo a\necho b"}
            playing = asyncio.create_task(job.play(1, [task]))
            await until(lambda: model.held)
            assert isinstance(await job.save(), Saved)
            playing.cancel()

    with Model().running() as model:
        asyncio.run(save(model))
    return folder


@needs_bubblewrap
def test_terminal_agents_and_other_callables_are_checked(root, capfd):
    for name, outcome in {"SAME": "goes_on", "CHANGED": "diverges", "PARTIAL": "diverges"}.items():
        main(["replay", str(root), "--loop", f"{__name__}:{name}", "--json"])
        assert json.loads(capfd.readouterr().out)["counts"][outcome] == 1, name


def test_a_verifiers_agent_is_refused(tmp_path, capfd):
    assert main(["replay", str(tmp_path), "--loop", f"{__name__}:VERIFIERS"]) == 2
    assert "verifiers episode" in capfd.readouterr().err
