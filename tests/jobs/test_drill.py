"""`quiesce run --drill` reports what a real crash does to a few tasks."""

import re
from functools import partial

import pytest

from quiesce import CommandAgent, Job, TerminalAgent, Tool
from quiesce.testing import check_job, check_loop
from tests.jobs import agents, stateful_agents, terminal_agents
from tests.jobs.model import served
from tests.jobs.run_folder import PROGRAM, SHELL, Folder
from tests.jobs.support import tasks_of
from tests.sandboxes import needs_bubblewrap

ADVICE = (
    "Return changes from steps",
    "create generators inside the agent",
    "Name sessions with uuid4()",
    "step(repeatable=True) saves its result",
)


@pytest.fixture
def drill(tmp_path, model, tmp_path_factory):
    def run(tasks, **options):
        folder = Folder(tmp_path, model)
        folder.write(tasks)
        scratch = tmp_path_factory.mktemp("s")
        ended = folder.run("--drill", env={"TMPDIR": str(scratch)}, **options)
        assert not folder.out.exists()
        assert not list(scratch.iterdir())
        return ended

    return run


def test_long_short_and_one_turn_rollouts_are_all_interrupted(drill, model):
    tasks = [{"name": f"t{turns}", "turns": turns} for turns in (5, 3, 2, 1, 9)]
    code, out, err = drill(tasks)
    assert (code, err) == (0, "")
    assert out.count("4 continue, 0 run again, 0 start over; 0 repeat") == 4
    assert re.search(r"replies kept: (3\d) of \1", out)
    assert "4 exactly the same, 0 changed, 0 unknown" in out
    assert [count for (name, _), count in model.calls.items() if name == "t5/0"] == [1] * 5


def test_the_first_difference_is_shown(drill):
    code, out, _ = drill([{"commands": "echo 1, echo $$, echo 3, echo 4"}], agent=SHELL)
    assert code == 3
    assert "0 continue, 1 run again" in out
    kept, saved = map(int, re.search(r"replies kept: (\d+) of (\d+)", out).groups())
    assert 0 < kept < saved
    assert "first difference: task 0, call 2" in out
    assert out.count("It printed") == 2


def test_a_repeated_effect_is_no_success(drill):
    code, out, _ = drill([{"commands": "echo 1, echo 2"}], agent=SHELL)
    assert code == 4
    assert "1 run again, 0 start over; 1 repeat" in out
    assert "replies kept: 4 of 4" in out


def test_an_agent_that_fails_by_itself_is_an_error(drill):
    code, out, err = drill(tasks_of(1), agent=SHELL)
    assert (code, out) == (1, "")
    assert "KeyError" in err


def test_a_mistyped_trained_model_is_an_error(drill):
    code, out, err = drill([{"commands": "echo 1"}], agent=(*SHELL, "--trained-model", "polcy"))
    assert (code, out) == (1, "")
    assert "polcy" in err


@pytest.fixture
def check_styles(tmp_path, model):
    def check(*styles):
        agent = partial(stateful_agents.play, model=model.url, server=server)
        tools = {agents.TOOL: stateful_agents.dice}
        job = Job(tmp_path / "job", agent=agent, model=model.url, tools=tools)
        return check_job(job, [{"style": style} for style in styles])

    with served(stateful_agents.session_server()) as server:
        yield check
    assert not (tmp_path / "job").exists()


def test_no_safe_agent_is_accused(check_styles, model):
    styles = ["random", "random tool", "time in step", "session", "clock", "uuid", "noisy server"]
    # With "time in step" and "session", these follow the advice that the next test gets.
    styles += ["step with result", "generator in the agent", "session named by uuid"]
    report = check_styles(*styles)
    assert [styles[index] for index in report.not_compared] == ["clock", "uuid", "noisy server"]
    assert model.calls.total() == 2 * len(styles)


def test_each_unsafe_agent_is_caught(check_styles):
    styles = {
        "step with state": "in a replay",
        "own generator": "in a replay",
        "session named by random": "after SIGKILL",
        "step applied twice": "after SIGKILL inside a tool call or step",
    }
    with pytest.raises(AssertionError) as failure:
        check_styles(*styles, "time in prompt")
    assert [advice for advice in ADVICE if advice not in str(failure.value)] == []
    for index, when in enumerate(styles.values()):
        assert f"task {index} has another result {when}" in str(failure.value)


def test_check_loop_takes_the_tools_of_a_job():
    url = "http://127.0.0.1:7/v1"
    report = check_loop(
        partial(agents.add_up, model=url),
        {"name": "a", "turns": 2},
        model=["1", "2"],
        model_url=url,
        tools={agents.TOOL: Tool(agents.counter, mode="restart_only")},
    )
    assert [cut.verdict for cut in report.cuts] == ["ran again"] * 2
    assert "not saved" in report.cuts[-1].why


def test_a_tool_call_that_a_restore_changes_is_caught_although_the_result_is_the_same():
    url = "http://127.0.0.1:7/v1"
    agent = partial(stateful_agents.report_lost_state, model=url)
    tools = {agents.TOOL: stateful_agents.dice}
    with pytest.raises(AssertionError, match=r"turn 0: exact\n.*turn 1: wrong: .*/ 1 is 1, not 0"):
        check_loop(agent, model=["1", "2"], model_url=url, tools=tools)


@needs_bubblewrap
def test_check_loop_takes_a_terminal_agent(tmp_path):
    agent = TerminalAgent(terminal_agents.follow, image=tmp_path)
    task = {"name": "a", "instruction": "echo $REPLY >> notes\ncat notes"}
    assert check_loop(agent, task, model=["1", "2"]).count("exact") == 2


@needs_bubblewrap
def test_check_loop_takes_a_command(tmp_path):
    (tmp_path / "agent.py").write_text(PROGRAM)
    agent = CommandAgent("python agent.py go", image=tmp_path, check="cat numbers")
    report = check_loop(agent, model=["1", "2", "3"])
    assert [(cut.turn, cut.verdict) for cut in report.cuts] == [(n, "exact") for n in range(3)]
