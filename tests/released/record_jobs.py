"""Starts jobs with a release's own code, which comes from git, and kills them in mid-rollout."""

from __future__ import annotations

import io
import json
import re
import shlex
import shutil
import subprocess
import tarfile
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Literal

from attrs import evolve, field, frozen

from quiesce.rollouts import read
from tests.docs.snippets import commands, snippets
from tests.fresh import PACKAGES, REPOSITORY
from tests.released import HERE, pack, unpack
from tests.released.jobs import (
    MODEL_URL,
    OUTPUT,
    Recording,
    delivered,
    finish_and_check,
    running,
)
from tests.released.model import Model

SAVED_TURNS = 2
# These are the turns of each group's two rollouts. Those with more than SAVED_TURNS get stuck.
FINISHED = [1, 2]
HALF_FINISHED = [2, 4]
UNFINISHED = [4, 5]


def tasks_with(*groups: list[int]) -> list[dict[str, Any]]:
    return [{"name": f"task{n}", "turns": turns} for n, turns in enumerate(groups)]


def tasks_in(*states: str, **fields: Any) -> list[dict[str, Any]]:
    """Return a task for each of these classes of state_agents.py."""
    return [{"name": state, "state": state, **fields} for state in states]


ONE_STEP = tasks_with(FINISHED, HALF_FINISHED, UNFINISHED)
# Step 1 has a checkpoint, step 2 has none, step 3 is half played, and step 5 has not started.
FIVE_STEPS = tasks_with(*[FINISHED] * 7, HALF_FINISHED, *[UNFINISHED] * 5)
RANDOM_TASKS = [
    {"name": "unseeded", "turns": UNFINISHED, "sources": "all"},
    {"name": "seeded", "turns": UNFINISHED, "sources": "random", "seed": 7},
    {"name": "seeded-and-mixed", "turns": UNFINISHED, "sources": "all", "seed": 7},
]
IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "AAAA" * 20_000}}
JOURNAL_TASKS = [
    {"name": "handover", "turns": HALF_FINISHED, "sources": "random", "seed": 7},
    {"name": "process", "turns": HALF_FINISHED},
    {"name": "changed", "turns": UNFINISHED, "sources": "constant"},
    {"name": "other_model", "turns": HALF_FINISHED},
    {"name": "other_host", "turns": HALF_FINISHED},
    {"name": "url_key", "turns": HALF_FINISHED, "sources": "constant"},
    {"name": "lock", "turns": UNFINISHED},
    {"name": "image", "turns": HALF_FINISHED, "image": IMAGE},
]
SHELL_TASKS = [{"name": "shell", "turns": UNFINISHED, "sources": "constant"}]
MISGRADED_TASKS = [task | {"misgraded": task["turns"] == FINISHED} for task in FIVE_STEPS]
FAILING_TASKS = [
    task | {"state": "Variable", "fails": [0] if task["turns"][0] <= SAVED_TURNS else []}
    for task in FIVE_STEPS
]
SESSION_TASKS = [
    *tasks_in("Object", "Folder", "Session", turns=HALF_FINISHED, sources="constant"),
    *tasks_in("Attached", "AttachedWithKeys", "AttachedTool", turns=HALF_FINISHED),
]
STEP_TASKS = tasks_in("PlainSteps", "ExactSteps", "FailingOnce", turns=HALF_FINISHED)
# A restore marks these. One of each group then finishes, and the other is killed again.
MARKED_TASKS = tasks_in("ChangedInput", "Command", turns=[3, 5])
SIGNED = {"QUIESCE_KEY": "0123456789abcdef" * 4}
RUN = (
    "-m quiesce run tasks.jsonl --agent agents:with_tool --tool counter=agents:counter "
    "--forkable counter --model {model} -n 2 --concurrency 6 --token-ids --out job"
)


@frozen
class Scenario:
    """A job, and the moment at which it is killed.

    Attributes:
        held: How many rollouts are then waiting for the model.
        saves: Whether it then takes a snapshot. Otherwise its newest work is only in the log.
        logs_a_turn: Whether they play one more turn after the last snapshot.
        restores_log: Whether a restore must keep that turn.
        fix: What follows a first start whose agent has a bug, if there is such a start.
        held_after_restart: If not 0, a second start plays one more turn, and then so many wait.
        exit_code: That of the start which finishes the job.
    """

    command: str
    tasks: Sequence[dict[str, Any]]
    held: int
    token_mode: bool = False
    saves: bool = True
    logs_a_turn: bool = False
    restores_log: bool = False
    environment: Mapping[str, str] = field(factory=dict)
    fix: Literal["restart", "rescore"] | None = None
    held_after_restart: int = 0
    exit_code: int = 0


@frozen
class Documented:
    """A program of the manual.

    Attributes:
        pages: Those that have its files. The last has its command.
        command: A pattern that matches that command.
        root: The folder of its job.
        free_calls: The number of model calls before the kill.
    """

    pages: Sequence[str]
    command: str
    root: str
    free_calls: int
    needs_framework: bool = False


JOBS = {
    "play": Scenario("trainer.py play", FIVE_STEPS, 3),
    "stream": Scenario("trainer.py stream", FIVE_STEPS, 9),
    "run": Scenario(RUN, FIVE_STEPS, 5),
    "bucket": Scenario("trainer.py bucket", FIVE_STEPS, 3),
    "token_mode": Scenario("trainer.py play", FIVE_STEPS, 3, token_mode=True),
    "randomness": Scenario("trainer.py randomness", RANDOM_TASKS, 6),
    "command": Scenario("trainer.py command", ONE_STEP, 3),
    "agent_log": Scenario("trainer.py agent_log", ONE_STEP, 3, logs_a_turn=True, restores_log=True),
    "local_log": Scenario("trainer.py local_log", ONE_STEP, 3, logs_a_turn=True, restores_log=True),
    "signed": Scenario("trainer.py stream", FIVE_STEPS, 9, environment=SIGNED),
    "signed_bucket": Scenario("trainer.py bucket", FIVE_STEPS, 3, environment=SIGNED),
    # These need 0.3.0 or later.
    "iterable": Scenario("trainer.py iterable", FIVE_STEPS, 9),
    "sampler": Scenario("trainer.py sampler", FIVE_STEPS, 9),
    "journals": Scenario("trainer.py journals", JOURNAL_TASKS, 10, fix="restart"),
    "rescored": Scenario(
        RUN.replace("with_tool", "with_fixed_grader"), MISGRADED_TASKS, 5, fix="rescore"
    ),
    "shell": Scenario("trainer.py shell", SHELL_TASKS, 2),
    "transfer_queue": Scenario("trainer.py transfer_queue", FIVE_STEPS, 3),
    # These need 0.4.0 or later.
    "failures": Scenario("state_trainer.py failures", FAILING_TASKS, 3, saves=False),
    "cache": Scenario("state_trainer.py cache", FAILING_TASKS, 3),
    "run_failures": Scenario(
        "-m quiesce run tasks.jsonl --agent state_agents:play --model {model} -n 2 "
        "--concurrency 6 --token-ids --out job --bucket file://{folder}/bucket",
        FAILING_TASKS,
        5,
        exit_code=3,
    ),
    "sessions": Scenario(
        "state_trainer.py sessions",
        SESSION_TASKS,
        6,
        logs_a_turn=True,
        restores_log=True,
        environment={"TMPDIR": "/tmp"},  # A saved folder returns only to the path that it had.
    ),
    "steps": Scenario("state_trainer.py steps", STEP_TASKS, 3, logs_a_turn=True, restores_log=True),
    "marked": Scenario("state_trainer.py marked", MARKED_TASKS, 4, held_after_restart=2),
}
TERMINALS = {
    "container": Scenario("trainer.py container", tasks_with(UNFINISHED), 2),
    "container_shell": Scenario("trainer.py container_shell", SHELL_TASKS, 2),
}
GVISOR = Scenario("trainer.py gvisor", tasks_with(UNFINISHED), 2)
QUICKSTART = "docs/guide/quickstart.md"
MANUAL_JOBS = {
    "readme_train": Documented(["README.md"], "python train.py", "run7", 90),
    "readme_run": Documented(["README.md"], "quiesce run .*", "run8", 200),
    # These need 0.4.0 or later.
    "guide_quickstart": Documented([QUICKSTART], "python train.py", "run7", 260),
    "guide_run": Documented(
        [QUICKSTART, "docs/guide/run.md"], "quiesce run .* run8", "run8", 150, needs_framework=True
    ),
    "guide_agents": Documented(
        ["docs/guide/agents.md"], "python train.py", "shop1", 20, needs_framework=True
    ),
}


def check_out(commit: str, source: Path) -> None:
    """Put a commit's packages and manual into the folder `source`."""
    data = subprocess.check_output(
        ["git", "archive", commit, "README.md", "docs", *PACKAGES], cwd=REPOSITORY
    )
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        tar.extractall(source, filter="tar")


def write_user_files(folder: Path, tasks: Sequence[dict[str, Any]]) -> None:
    shutil.copytree(HERE / "user_code", folder)
    (folder / "bucket").mkdir()
    (folder / "tasks.jsonl").write_text("".join(json.dumps(task) + "\n" for task in tasks))


def play_and_kill(scenario: Scenario, folder: Path, source: Path) -> None:
    """Leave a half-finished job and its `Recording` in a new folder."""
    write_user_files(folder, scenario.tasks)
    command = scenario.command.split()
    model = Model(token_mode=scenario.token_mode)
    model.max_turns = SAVED_TURNS
    start = partial(running, folder, model=model, source=source, **scenario.environment)
    with start(command, **({"DRAFT": "1"} if scenario.fix else {})) as job:
        job.wait_until_held(model, scenario.held)
        if command[0] == "-m" or not scenario.saves:
            job.wait_for(lambda: _is_saved(folder / "job", model))
        else:
            job.save()
        saved = list(model.answered)
        if scenario.logs_a_turn:
            model.max_turns += 1
            job.wait_until_held(model, scenario.held)
        held = list(model.held)
    saved = model.answered if scenario.restores_log else saved
    if scenario.fix == "rescore":
        with start([*command, "--rescore"]) as job:
            job.finish()
    elif scenario.fix == "restart":
        with start(command) as job:
            job.wait_until_held(model, scenario.held)
            job.save()
            held = list(model.held)
        saved = [call for call in model.answered if "draft" not in "".join(call)]
    if scenario.held_after_restart:
        model.max_turns += 1
        with start(command) as job:
            job.wait_until_held(model, scenario.held_after_restart)
            job.wait_for(lambda: _is_saved(folder / "job", model))
            job.save()
            held = list(model.held)
        saved = model.answered
    Recording(
        command=command,
        environment=scenario.environment,
        token_mode=scenario.token_mode,
        saved=saved,
        held=held,
        sessions=model.sessions,
        exit_code=scenario.exit_code,
    ).write(folder)


def play_and_kill_documented(program: Documented, folder: Path, source: Path) -> None:
    """Leave a half-finished job of the release's manual and its `Recording` in a new folder."""
    folder.mkdir()
    pages = [snippets(source / page) for page in program.pages]
    for block in chain(*pages):
        if block.file:  # A new port in the code would count as a change of the agent.
            text = re.sub(f'"{MODEL_URL.pattern}"', '__import__("os").environ["MODEL"]', block.text)
            (folder / block.file).write_text(text)
    lines = [command for block in pages[-1] for command in commands(block)]
    for one in lines:
        if one.line.endswith("> tasks.jsonl"):
            subprocess.run(one.line, shell=True, cwd=folder, check=True)
    [shown] = [one for one in lines if re.fullmatch(program.command, one.line)]
    words = shlex.split(MODEL_URL.sub("{model}", shown.line))
    command = words[1:] if words[0] == "python" else ["-m", *words]

    undisturbed = Model()
    copy = shutil.copytree(folder, folder.with_name("undisturbed"))
    with running(copy, command, undisturbed, source) as job:
        job.finish()

    model = Model(free_calls=program.free_calls)
    model.max_turns = 0
    with running(folder, command, model, source) as job:
        job.wait_for(lambda: model.held and _is_saved(folder / program.root, model))
        held = list(model.held)
    printed = job.output().splitlines()
    prints = [line for line in shown.prints.splitlines() if line not in (*printed, "...")]
    prints = [line for line in prints if not line.startswith("Continuing")]  # It is a log message.
    remaining = Counter(map(tuple, undisturbed.answered)) - Counter(map(tuple, model.answered))
    Recording(
        command=command,
        saved=model.answered,
        held=held,
        prints="...".join(["", *prints, ""]),
        remaining=[list(call) for call in remaining.elements()],
    ).write(folder)


def _is_saved(root: Path, model: Model) -> bool:
    with suppress(ValueError):  # There is no snapshot yet.
        return sum(history.turns for history in read(root)) == len(model.answered)
    return False


def archive_job(folder: Path, source: Path, archive: Path) -> None:
    """Archive a killed job, once the release itself has continued a copy of it correctly."""
    (folder / OUTPUT).unlink()
    recording = Recording.read(folder)
    with tempfile.TemporaryDirectory() as temporary:
        draft = Path(temporary, archive.name)
        copy = Path(temporary, "copy")
        pack(folder, draft)
        unpack(draft, copy)
        finish_and_check(copy, source)
        rollouts = {} if recording.prints else delivered(copy)
    finished = {call[0] for call in recording.saved} - {call[0] for call in recording.held}
    rows = {name: one["row"] for name, one in rollouts.items() if name in finished and "row" in one}
    evolve(recording, rows=rows).write(folder)
    pack(folder, archive)
