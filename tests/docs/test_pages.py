"""The pages of docs/, as a new user would try them."""

import pytest

from tests.docs.snippets import play
from tests.docs.walkthrough import ACTIVATED
from tests.fresh import REPOSITORY, Fresh

DOCS = REPOSITORY / "docs"
PAGES = [
    "guide/quickstart",
    "guide/local-rollouts",
    "guide/storage",
    "reference/configuration",
    "reference/embed",
    "reference/restore",
    "reference/keys",
]


@pytest.mark.parametrize(
    "page", [*PAGES, pytest.param("guide/environments", marks=pytest.mark.slow)]
)
def test_a_page_does_what_it_says(page, tmp_path):
    environment = ACTIVATED | {"HOME": str(tmp_path)}
    play(DOCS / f"{page}.md", tmp_path, environment=environment, skip=lambda line: "pip" in line)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_quickstart_needs_no_extra(tmp_path):
    fresh = Fresh(tmp_path / "fresh")
    fresh.install(str(fresh.source))
    path = f"{fresh.python.parent}:/usr/bin:/bin"
    play(DOCS / "guide" / "quickstart.md", tmp_path, environment={"PATH": path})
