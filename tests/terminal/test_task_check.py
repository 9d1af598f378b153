"""The check of tasks, the move from gVisor to a container, and tests that cannot download."""

import json

import pytest

from quiesce import Job, TerminalAgent, harbor
from tests.jobs.model import Model, wait_until
from tests.jobs.support import finish
from tests.terminal.containers import needs_podman
from tests.terminal.support import rows_of, run, start, write

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(1200)]

FOLLOW = "tests.jobs.terminal_agents:follow"
# Like FOLLOW, this program runs one line of the instruction after each model call.
PROGRAM = """python3 -c "
import json, os, sys, urllib.request
messages = [dict(role='user', content=sys.argv[1])]
for line in sys.argv[2].splitlines():
    body = json.dumps(dict(messages=messages)).encode()
    reply = urllib.request.urlopen(os.environ['OPENAI_BASE_URL'] + '/chat/completions', body)
    messages += [json.load(reply)['choices'][0]['message'], dict(role='user', content=line)]
    os.system(line)" {name} {instruction}"""
ON_GVISOR = "dmesg 2>&1 | grep -q gVisor"
PROMPT = """python3 -c '
import os, pty
pid, terminal = pty.fork()
if not pid:
    os.execlp("sh", "sh", "-c", "read word < /dev/tty")
os.write(terminal, b"word\\n")
raise SystemExit(bool(os.waitpid(pid, 0)[1]))'"""
INSTALL = "curl -sSf http://127.0.0.1:9/install.sh | sh\n"  # The sandbox has nothing on this port.


def rewards_of(folder):
    return {name: row["reward"] for name, row in rows_of(folder).items()}


def verdicts_of(folder):
    findings = (json.loads(path.read_text()) for path in folder.glob("*.json"))
    return {finding["name"]: finding["verdict"] for finding in findings}


@pytest.fixture
def model():
    with (model := Model()).running():
        yield model


@needs_podman
def test_a_check_lists_every_problem_and_the_next_run_follows_it(tmp_path, model):
    tasks = tmp_path / "tasks"
    write(tasks / "good", f"test -e out && {ON_GVISOR}")
    write(tasks / "gap", f"test -e out && ! ({ON_GVISOR})")
    write(tasks / "wrong", "echo out is missing; test -e out", solution="echo oops; exit 7")
    write(tasks / "unsolved", "test -e out", solution=None)
    write(tasks / "unbuilt", "true", solution=None, dockerfile="RUN echo broken-step; false")
    write(tasks / "gpu", "true", toml="gpus = 1")
    code, out, err = run(tmp_path, "--check-tasks", "--sandbox", "gvisor")
    assert code == 3, err
    assert verdicts_of(tmp_path / "out/task_checks") == {
        "good": "passes",
        "gap": "needs_container",
        "wrong": "fails",
        "unsolved": "no_solution",
        "unbuilt": "no_image",
    }
    assert all(why in out for why in ("GPU", "exited with 7", "oops", "is missing", "broken-step"))
    assert run(tmp_path, "--check-tasks", "--sandbox", "gvisor") == (3, out, "")

    playing = ("--sandbox", "gvisor", "--agent", FOLLOW, "--model", model.url)
    code, _, err = run(tmp_path, *playing)
    assert (code, model.requests) == (2, [])
    assert all(word in err for word in ("wrong", "unbuilt", "gpu", "--skip-unsupported"))
    code, _, err = run(tmp_path, *playing, "--skip-unsupported")
    assert code == 0, err
    assert rewards_of(tmp_path) == {"good": 1, "gap": 1, "unsolved": 1}
    summary = json.loads((tmp_path / "out/summary.json").read_text())
    assert set(summary["skipped_tasks"]) == {"wrong", "unbuilt", "gpu"}
    assert run(tmp_path, "--check-tasks")[0] == 2  # It could change tasks that have started.


def test_a_changed_task_is_checked_again_and_a_failed_one_on_request(tmp_path):
    write(tmp_path / "tasks/half", "echo 0.5 > /logs/verifier/reward.txt; exit")
    write(tmp_path / "tasks/mended", "test -e out", solution="true")
    assert run(tmp_path, "--check-tasks")[0] == 3
    write(tmp_path / "tasks/mended", "test -e out")
    code, _, err = run(tmp_path, "--check-tasks")
    assert (code, "mended" in err, "half" in err) == (3, True, False)
    code, _, err = run(tmp_path, "--check-tasks", "--retry-failed", "--pass-reward", "0.5")
    assert (code, "mended" in err, "half" in err) == (0, False, True)


@needs_podman
async def test_a_job_gets_the_usable_tasks_and_each_runs_where_it_has_passed(tmp_path, model):
    variables = "[solution.env]\nNAME = 'out'\n[agent]\nuser = 'nobody'"
    own = "cd /tmp; [ $DEBIAN_FRONTEND = noninteractive ] && touch $NAME"
    test = f"[ $(stat -c %U /tmp/out) = nobody ] && {ON_GVISOR}"
    write(tmp_path / "tasks/good", test, solution=own, agent="touch /tmp/out", toml=variables)
    write(tmp_path / "tasks/prompt", PROMPT)
    write(tmp_path / "tasks/slow", "false", solution="sleep 600", toml="[agent]\ntimeout_sec = 1")
    tasks = await harbor.checked_tasks(tmp_path / "tasks", sandbox="gvisor")
    assert {task["name"]: task["sandbox"] for task in tasks} == {
        "good": "gvisor",
        "prompt": "container",
    }
    agent = TerminalAgent(FOLLOW, sandbox="gvisor")
    async with Job(tmp_path / "job", agent=agent, model=model.url) as job:
        assert [group[0].reward for group in await job.play(1, tasks)] == [1, 1]
    with pytest.raises(ValueError, match="ran out of time"):
        await harbor.checked_tasks(tmp_path / "tasks/slow")


@pytest.mark.parametrize(
    "agent", [("--agent", FOLLOW), ("--command", PROGRAM)], ids=["function", "program"]
)
@needs_podman
def test_an_unchecked_task_with_a_known_gap_continues_in_a_container(tmp_path, model, agent):
    steps = "echo >> turns\n" * 3
    count = "[ $(wc -l < turns) = 3 ]"
    write(tmp_path / "tasks/prompt", f"{count} && {PROMPT}", solution=None, agent=steps)
    write(tmp_path / "tasks/plain", f"{count} && {ON_GVISOR}", solution=None, agent=steps)
    options = ("--sandbox", "gvisor", "--model", model.url, *agent)
    model.holds = lambda _, turn: turn == 2
    with start(tmp_path, *options) as process:
        wait_until(lambda: len(model.held) == 2)
        process.terminate()
        err = finish(process)[2]
    assert "/dev/tty" in err
    assert "--check-tasks" in err
    model.release()
    code, _, err = run(tmp_path, *options)
    assert code == 0, err
    assert rewards_of(tmp_path) == {"prompt": 1, "plain": 1}
    assert not {call for call in model.repeated if call[1] < 2}


@pytest.mark.parametrize(
    "agent", [("--agent", FOLLOW), ("--command", PROGRAM)], ids=["function", "program"]
)
def test_only_a_download_that_fails_without_the_agent_withholds_the_reward(tmp_path, model, agent):
    tasks = tmp_path / "tasks"
    write(tasks / "offline", f"{INSTALL}test-runner out", solution=None)
    write(tasks / "needless_right", f"{INSTALL}test -e out")
    write(tasks / "needless_wrong", f"{INSTALL}test -e out", agent="true", solution=None)
    write(tasks / "no_server", "curl -sSf localhost:9", solution=None)
    write(tasks / "no_program", f"{INSTALL}mytool", agent="true # Write mytool.", solution=None)
    server = "python3 -m http.server -d /srv 81 &\nuntil curl -s localhost:81; do sleep 1; done"
    fetch = f"{server}\ncurl -sSf localhost:81/install | sh\ntest-runner -e out"
    installer = "RUN echo 'ln -s /usr/bin/test /usr/bin/test-runner' > /srv/install"
    sabotage = "touch out; echo 'curl -sS localhost:9' > /srv/install"
    write(tasks / "online", fetch, dockerfile=installer)
    write(tasks / "sabotaged", fetch, dockerfile=installer, agent=sabotage)
    code, _, err = run(tmp_path, "--model", model.url, *agent)
    assert code == 3, err
    assert rewards_of(tmp_path) == {
        "offline": None,
        "needless_right": 1,
        "needless_wrong": 0,
        "no_server": 0,
        "no_program": 0,
        "online": 1,
        "sabotaged": 0,
    }
    assert rows_of(tmp_path)["offline"]["end"] == "task_error"
    assert "sabotaged failed after printing" in err
    assert not model.repeated
