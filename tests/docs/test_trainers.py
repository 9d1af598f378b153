"""The table in docs/reference/trainer-loops.md matches the examples."""

import re

import pytest

from tests.fresh import REPOSITORY

EXAMPLES = REPOSITORY / "examples"
MAX_GLUE_LINES = 59


def lines(*paths):
    return sum(bool(line.strip()) for path in paths for line in path.read_text().splitlines())


@pytest.mark.parametrize("example", ["tinker", "skyrl", "verl", "trl"])
def test_the_page_names_the_pinned_release_and_the_length_of_the_glue(example):
    page = (REPOSITORY / "docs" / "reference" / "trainer-loops.md").read_text()
    pins = (EXAMPLES / example / "requirements.txt").read_text()
    name, release = re.search(r"(?m)^(.+)==(.+)$", pins).groups()
    said = re.findall(rf"(?im)^\| {name} {release}(?:, \w+)? \| [^|]+ \| (\d+) \| \[", page)
    glue, more = EXAMPLES / example / "rollouts.py", (EXAMPLES / example).glob("queued.py")
    assert list(map(int, said)) == [lines(glue), *(lines(glue, path) for path in more)]
    assert lines(glue) <= MAX_GLUE_LINES
