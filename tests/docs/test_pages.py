"""Runs the pages of docs/ as a new user would."""

import re

import pytest

from quiesce.demo.scripted import Scripted
from tests.docs import nights
from tests.docs.snippets import play, snippets
from tests.docs.walkthrough import ACTIVATED
from tests.fresh import REPOSITORY
from tests.jobs.model import served
from tests.jobs.support import finish, python

DOCS = REPOSITORY / "docs"
PAGES = [
    "reference/local-rollouts",
    "parts/embed",
]


@pytest.mark.parametrize(
    "page", [*PAGES, pytest.param("reference/environments", marks=pytest.mark.slow)]
)
def test_a_page_runs_as_documented(page, tmp_path):
    environment = ACTIVATED | {"HOME": str(tmp_path)}
    play(
        DOCS / f"{page}.md",
        tmp_path,
        environment=environment,
        skip=lambda line: "pip" in line,
        until="## OpenEnv",  # Those examples need other packages, and have their own suites.
    )


def play_on(model, page, folder):
    """Run a page against a scripted model that the test serves."""
    with served(model.app) as url:
        text = (REPOSITORY / page).read_text().replace("http://127.0.0.1:8000", url)
        (folder / "page.md").write_text(re.sub(r"(?s)```(sh|text)\n.*?```", "", text))
        play(
            folder / "page.md",
            folder,
            environment=ACTIVATED | {"HOME": str(folder)},
            skip=lambda line: "pip" in line or "quiesce.demo.scripted" in line,
        )


def test_the_readme_runs_as_documented(tmp_path):
    play_on(Scripted(delay_s=0.05), "README.md", tmp_path)


def test_the_storage_page_signs_a_root_and_changes_its_key(tmp_path):
    environment = nights.ENVIRONMENT | {"HOME": str(tmp_path)}
    with nights.quiet(tmp_path / "run7"):
        play(DOCS / "reference/storage.md", tmp_path, environment=environment)


def test_the_quickstart_keeps_the_turns_of_its_killed_rollouts(tmp_path):
    """The page's output says so, and the model's own count of calls confirms it."""
    page = REPOSITORY / "docs/guide/quickstart.md"
    assert "8 of 8 rollouts continued" in page.read_text()
    model = Scripted(delay_s=0.5)  # The page's own delay, with which the kill lands in mid-game.
    play_on(model, page, tmp_path)
    turns = sum(map(int, re.findall(r"(?m)^step .*, (\d+) turns$", page.read_text())))
    assert turns <= model.calls <= turns + 8  # Each rollout may repeat its call in flight.


AROUND_THE_TRAINER = """
import os, pathlib, sys
import quiesce
from verdicts import Verdicts

URL, STEPS = sys.argv[1], 13
agent = lambda task: {"answer": task["answer"]}
tasks = lambda step: [{"answer": str(step)}]
load = lambda step: int(pathlib.Path(f"total{step}").read_text()) if step else 0
save = lambda total, step: pathlib.Path(f"total{step}").write_text(str(total))

def judge(answer):
    if answer == "13" and "kill" in sys.argv:
        os.kill(os.getpid(), 9)
    print(answer, flush=True)
    return 1

%s
print(total)
"""


def test_the_participant_of_the_manual_is_right_after_a_kill(tmp_path):
    [verdicts] = [one for one in snippets(REPOSITORY / "README.md") if one.file == "verdicts.py"]
    [trainer] = [one for one in snippets(DOCS / "guide/job.md") if "Verdicts()" in one.text]
    (tmp_path / verdicts.file).write_text(verdicts.text)
    (tmp_path / "train.py").write_text(AROUND_THE_TRAINER % trainer.text)
    with served(Scripted().app) as url:
        with python("train.py", url, "kill", cwd=tmp_path) as process:
            code, judged, log = finish(process)
        assert (code, judged.split()[-1], "verdicts" in log) == (-9, "12", False), log
        with python("train.py", url, cwd=tmp_path) as process:
            code, out, log = finish(process)
    assert (code, out.split(), "verdicts" in log) == (0, ["13", "13"], False), log
