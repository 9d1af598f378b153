"""Runs the pages of docs/ as a new user would."""

import re
import runpy

import pytest

from quiesce import Job
from quiesce.demo.scripted import Scripted
from tests.docs.snippets import play, snippets
from tests.docs.walkthrough import ACTIVATED
from tests.fresh import REPOSITORY
from tests.jobs.model import served
from tests.jobs.support import options

DOCS = REPOSITORY / "docs"
PAGES = [
    "reference/local-rollouts",
    "reference/configuration",
    "parts/embed",
    "parts/restore",
    "reference/keys",
]


@pytest.mark.parametrize(
    "page", [*PAGES, pytest.param("reference/environments", marks=pytest.mark.slow)]
)
def test_a_page_runs_as_documented(page, tmp_path):
    environment = ACTIVATED | {"HOME": str(tmp_path)}
    play(DOCS / f"{page}.md", tmp_path, environment=environment, skip=lambda line: "pip" in line)


@pytest.mark.parametrize(
    "page", ["README.md", "docs/guide/quickstart.md", "docs/reference/storage.md"]
)
def test_a_page_that_uses_the_scripted_model_runs_as_documented(page, tmp_path):
    with served(Scripted(delay_s=0.05).app) as url:
        text = (REPOSITORY / page).read_text().replace("http://127.0.0.1:8000", url)
        (tmp_path / "page.md").write_text(re.sub(r"(?s)```(sh|text)\n.*?```", "", text))
        play(
            tmp_path / "page.md",
            tmp_path,
            environment=ACTIVATED,
            skip=lambda line: "pip" in line or "quiesce.demo.scripted" in line,
        )


async def test_the_participant_of_the_readme_is_restored_by_a_job(tmp_path):
    [block] = [one for one in snippets(REPOSITORY / "README.md") if one.file == "verdicts.py"]
    (tmp_path / block.file).write_text(block.text)
    verdicts = runpy.run_path(str(tmp_path / block.file))["Verdicts"]
    saved = verdicts()
    restored = verdicts()
    with served(Scripted().app) as url:
        async with Job(tmp_path / "run", **options(url, participants=[saved])):
            saved.by_answer["42"] = 1.0
        async with Job(tmp_path / "run", **options(url, participants=[restored])):
            assert restored.by_answer == {"42": 1.0}
