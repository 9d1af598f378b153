"""Unmodified environments of verifiers.v1, with its harnesses and tool servers as processes."""

import asyncio
import importlib.metadata
import json
import pickle
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import quiesce
from quiesce.gym import Outage
from quiesce.integrations.verifiers import _first_model
from quiesce.models.apis.scripted import response_to
from quiesce.testing import ToolCall, check_loop
from quiesce.util.reply import Reply
from tests.environments.drill import EXAMPLES, drill

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore"),
]

NOTES = {"path": Path(__file__).parent, "tasks": [{"prompt": "Take notes."}]}


@pytest.fixture(autouse=True)
def offline_uv(tmp_path, monkeypatch):
    """Fake the uv with which verifiers downloads a harness's packages, to use the locked ones."""
    uv = tmp_path / ".local/bin/uv"
    uv.parent.mkdir(parents=True)
    uv.write_text(f"#!/bin/sh\necho --script\necho '{sys.executable}'\n")
    uv.chmod(0o755)
    monkeypatch.setenv("HOME", str(tmp_path))


def a_tool_server_gets_its_state_back(tmp_path):
    replies = [*(ToolCall("bank_deposit", coins=coins) for coins in (3, 3, 1)), "Saved."]
    job = {"agent": "saver:agent", "tasks": [{"prompt": "Save 7 coins.", "goal": 7}]}
    [result] = drill(tmp_path, replies, kills=[2], path=EXAMPLES / "verifiers", **job)
    assert result["reward"] == 1


def quiesce_run_rebuilds_the_files_of_the_bash_harness(tmp_path):
    replies = [*[ToolCall("bash", command="echo more >> notes; cat notes")] * 3, "Done."]
    run = {"kind": "run", "agent": "players:bash", "marks": ["ran_again", "repeated_effects"]}
    [result] = drill(tmp_path, replies, kills=[2], **run, **NOTES)
    assert result["reward"] == 4


def a_simulated_user_is_recorded_but_takes_no_turns(tmp_path):
    [result] = drill(tmp_path, ["Hi.", "Bye."], kills=[1], agent="players:with_user", **NOTES)
    turns = {trace["agent"]: trace["metrics"].get("user_turns") for trace in result["traces"]}
    assert (result["reward"], turns) == (1, {"assistant": 2, "user": None})


def an_episode_with_two_trainable_traces_has_no_single_reward(tmp_path):
    [result] = drill(tmp_path, ["Done."], kills=[], agent="players:best_of_two", **NOTES)
    assert "reward" not in result
    assert [trace["reward"] for trace in result["traces"]] == [1, 1]


def quiesce_run_leaves_a_dropped_trace_out(tmp_path):
    tasks = [{"prompt": "Say yes.", "drops": drops} for drops in (False, True)]
    run = {"kind": "run", "agent": "players:picky", "path": NOTES["path"], "tasks": tasks}
    kept, dropped = drill(tmp_path, ["Yes."], kills=[], **run)
    assert (kept["reward"], dropped["left_out"]) == (0.5, "no answer key")
    assert "reward" not in dropped
    summary = json.loads((tmp_path / "killed/run/summary.json").read_text())
    assert [summary[name] for name in ("mean_reward", "count", "left_out")] == [0.5, 1, 1]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "case",
    [
        a_tool_server_gets_its_state_back,
        quiesce_run_rebuilds_the_files_of_the_bash_harness,
        a_simulated_user_is_recorded_but_takes_no_turns,
        an_episode_with_two_trainable_traces_has_no_single_reward,
        quiesce_run_leaves_a_dropped_trace_out,
    ],
)
def test_drill(case, tmp_path):
    case(tmp_path)


@pytest.mark.parametrize(("own_s", "error"), [(100, RuntimeError), (50, Outage)])
def test_a_timeout_is_an_outage_only_after_pauses(own_s, error, monkeypatch):
    monkeypatch.syspath_prepend(NOTES["path"])
    env = {"taskset": {"id": "notebook-env"}, "agent": {"runtime": {"type": "subprocess"}}}
    agent = quiesce.VerifiersAgent(env | {"timeout": {"episode": 0}}, model="scripted")
    episode = SimpleNamespace(clocks_s=iter([(0, 0), (100, own_s)]).__next__)
    with pytest.raises(error, match=r"(?i)timeout"):
        asyncio.run(agent._play(NOTES["tasks"][0], episode))


@pytest.mark.parametrize("stage", ["setup", "finalize", "scoring", "agent"])
def test_only_the_agents_own_timeout_gives_a_reward(stage, monkeypatch):
    monkeypatch.syspath_prepend(NOTES["path"])
    chat = {"runtime": {"type": "subprocess"}, "timeout": {"setup": 1e-9}}
    agent = quiesce.VerifiersAgent({"taskset": {"id": "notebook-env"}, "agent": chat}, model="m")
    # The quickest timeout stands in for each of them.
    monkeypatch.setattr(
        "verifiers.v1.rollout.Rollout.timeout", lambda self, _: self.trace.record_timeout(stage)
    )
    # The timeout may come before the setup has written the file that is scored.
    monkeypatch.setattr("notebook_env.NotebookTask.scoring_deferred", True)
    play = agent._play(NOTES["tasks"][0], SimpleNamespace(clocks_s=lambda: (0, 0)))
    if stage == "agent":
        assert "reward" in asyncio.run(play)
    else:
        with pytest.raises(Outage, match=f"{stage}_timeout"):
            asyncio.run(play)


class Episode:
    """Stands in for a rollout, and counts its model calls."""

    calls = 0

    def clocks_s(self):
        return 0, 0

    async def call_model(self, request):
        self.calls += 1
        reply = response_to("/v1/chat/completions", json.loads(request.body), "Yes.", self.calls)
        return Reply(200, tuple(reply.headers.items()), reply.content)


@pytest.fixture
def play_picky(monkeypatch):
    monkeypatch.syspath_prepend(NOTES["path"])

    def play(episode, retries=0, env=(), **task):
        chat = {"runtime": {"type": "subprocess"}, "harness": {"id": "null"}}
        chat["retries"] = {"max_retries": retries}
        config = {"taskset": {"id": "picky-env"}, "agent": chat, **dict(env)}
        agent = quiesce.VerifiersAgent(config, model="m")
        return asyncio.run(agent._play({"prompt": "Say yes.", **task}, episode))

    return play


def test_a_dropped_trace_is_left_out_even_if_it_has_failed(play_picky):
    assert play_picky(Episode(), drops=True, fails_in="reward")["left_out"] == "no answer key"


def test_one_dropped_trace_of_several_leaves_their_rollout_out(play_picky, monkeypatch):
    async def drop_one(_self, _task, episode):
        episode.traces[1].drop("")

    monkeypatch.setattr("verifiers.v1.envs.best_of_n.env.BestOfNEnv.finalize", drop_one)
    result = play_picky(Episode(), env={"id": "best-of-n", "n": 2})
    assert result["left_out"] == "the environment has dropped its trace"


def test_a_retry_after_a_turn_is_an_outage_and_takes_no_further_turn(play_picky):
    episode = Episode()
    with pytest.raises(Outage, match="discarded an attempt"):
        play_picky(episode, retries=1, fails_in="reward")
    assert episode.calls == 1


def test_a_retry_before_the_first_turn_keeps_its_reward(play_picky):
    assert play_picky(Episode(), retries=1, fails_in="setup")["reward"] == 0.5


@pytest.mark.parametrize("keeps_turn", [False, True])
def test_a_rewound_trace_has_a_reward_only_if_it_has_kept_its_turns(
    keeps_turn, play_picky, monkeypatch
):
    from verifiers.v1.trace import Checkpoint

    # Only hosted VMs take checkpoints, so the task makes one, and rewinds its trace to it.
    async def rewind(_self, trace):
        node = len(trace.nodes) - 1 if keeps_turn else None
        trace.checkpoints.append(Checkpoint(id="saved", snapshots={}, node=node))
        trace.rewind(trace.checkpoints[0])
        trace.checkpoints.clear()

    monkeypatch.setattr("picky_env.PickyTask.finalize", rewind)
    if keeps_turn:
        assert play_picky(Episode())["reward"] == 0.5
    else:
        with pytest.raises(Outage, match="discarded an attempt"):
            play_picky(Episode())


@pytest.mark.parametrize("error", ["ToolsetError", "RelayError"])
def test_a_server_that_cannot_start_is_an_outage(error, monkeypatch):
    import verifiers.v1 as vf

    def fail(*_, **__):
        raise getattr(vf, error)("The server did not report its port.")

    monkeypatch.syspath_prepend(NOTES["path"])
    chat = {"runtime": {"type": "subprocess"}, "harness": {"id": "null"}}
    agent = quiesce.VerifiersAgent({"taskset": {"id": "notebook-env"}, "agent": chat}, model="m")
    monkeypatch.setattr("verifiers.v1.rollout.serve_tools", fail)
    with pytest.raises(Outage, match=error):
        asyncio.run(agent._play(NOTES["tasks"][0], SimpleNamespace(clocks_s=lambda: (0, 0))))


@pytest.mark.parametrize("adapters", [[], [{"id": "red", "parent": "base"}]])
def test_the_default_model_causes_one_warning_if_the_server_has_adapters(adapters, caplog):
    async def call_model(_request):
        return SimpleNamespace(body=json.dumps({"data": [{"id": "base"}, *adapters]}).encode())

    for _ in range(2):
        assert asyncio.run(_first_model(SimpleNamespace(call_model=call_model))) == "base"
    assert len(caplog.records) == len(adapters)


@pytest.mark.parametrize("part", ["class", "data", "config", "answer"])
def test_a_task_that_cannot_be_rebuilt_from_its_data_is_refused(part, monkeypatch):
    monkeypatch.syspath_prepend(NOTES["path"])
    agent = quiesce.VerifiersAgent("notebook-env")
    [task] = agent._env.taskset
    if part == "class":
        task.__class__ = type("Special", (type(task),), {})
    elif part == "data":
        task.data = type("Special", (type(task.data),), {})(prompt="Take notes.")
    elif part == "config":
        task.config = task.config.model_copy(update={"judges": ["strict"]})
    else:
        task.answer = 4
    monkeypatch.setattr(agent._env.taskset, "load", lambda: [task])
    with pytest.raises(ValueError, match=f"its {part}"):
        list(agent.tasks())


def test_a_task_may_create_objects_of_its_own(monkeypatch):
    def init(self, data, config):
        self.data, self.config, self.parser = data, config, object()

    monkeypatch.syspath_prepend(NOTES["path"])
    monkeypatch.setattr("notebook_env.NotebookTask.__init__", init)
    assert len(list(quiesce.VerifiersAgent("notebook-env").tasks())) == 1


def test_a_pickled_agent_lists_the_same_tasks(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES / "verifiers")
    agent = pickle.loads(pickle.dumps(quiesce.VerifiersAgent("piggy-bank")))
    assert [task["goal"] for task in agent.tasks()] == [7, 8, 9, 10]


@pytest.mark.parametrize("env", ["misspelt", {"taskset": {"id": "piggy-bank"}, "misspelt": 1}])
def test_a_wrong_configuration_is_named(env, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES / "verifiers")
    with pytest.raises(ValueError, match="misspelt"):
        quiesce.VerifiersAgent(env)


@pytest.mark.parametrize(
    ("version", "cause"),
    [
        (None, "not installed"),
        ("0.4.0", "0.4.0 is installed"),
        ("0.5.2", "ImportError: cannot import name 'load_environment'"),
    ],
)
def test_a_failed_import_gives_its_cause_and_the_tested_requirements(version, cause, monkeypatch):
    def installed(name):
        if version is None:
            raise importlib.metadata.PackageNotFoundError(name)
        return version

    monkeypatch.delattr("verifiers.v1.utils.loaders.load_environment")
    monkeypatch.setattr(importlib.metadata, "version", installed)
    with pytest.raises(ValueError, match=cause) as raised:
        quiesce.VerifiersAgent("piggy-bank")
    lines = (EXAMPLES / "verifiers/requirements.txt").read_text().splitlines()
    tested = " ".join(repr(line.split()[0]) for line in lines if not line.startswith("#"))
    assert str(raised.value).endswith(f"pip install {tested}")


def test_check_loop_takes_a_verifiers_agent(monkeypatch):
    monkeypatch.syspath_prepend(NOTES["path"])
    replies = [ToolCall("bash", command="echo more >> notes; cat notes"), "Done."]
    report = check_loop("players:bash", NOTES["tasks"][0], model=replies, limit_s=400)
    assert report.count("ran again") == 2, report
