"""The files, functions and states in docs/contributing/architecture.md match the repository."""

from __future__ import annotations

import importlib
import re
from functools import reduce
from itertools import pairwise
from pathlib import Path

from tests.fresh import REPOSITORY

PAGE = REPOSITORY / "docs" / "contributing" / "architecture.md"
NAME_IN_FILE = r"\[`([\w.]+)(?<!\.py)`\]\(\.\./\.\./([\w/]+)\.py\)"


def find(name: str, path: str) -> object:
    """Return what the file defines under this dotted name, or None if it only imports it."""
    module_name = ".".join(["quiesce", *Path(path.removeprefix("quiesce/")).parts])
    module = importlib.import_module(module_name.removesuffix(".__init__"))
    source = (REPOSITORY / f"{path}.py").read_text()
    if not re.search(rf"(?m)^(class |def |async def )?{name.partition('.')[0]}\b", source):
        return None
    return reduce(lambda owner, part: getattr(owner, part, None), name.split("."), module)


def test_every_function_that_the_page_links_is_defined_in_its_file() -> None:
    linked = re.findall(NAME_IN_FILE, PAGE.read_text())
    assert len(linked) > 40
    assert [(name, path) for name, path in linked if find(name, path) is None] == []


def test_a_name_that_is_gone_or_has_moved_is_not_found() -> None:
    assert find("Job.no_such_method", "quiesce/jobs/job") is None
    assert find("JOB", "quiesce/jobs/job") is None


def test_every_path_through_a_table_follows_its_transitions() -> None:
    rows = re.findall(rf"(?m)^\| {NAME_IN_FILE} .*\| (\w+(?: → \w+)+) \|$", PAGE.read_text())
    assert len(rows) == sum("→" in line for line in PAGE.read_text().splitlines()) > 0
    for name, path, states in rows:
        table = find(name, path)
        for state, following in pairwise(states.split(" → ")):
            assert following in table.states[state].moves.values(), (name, state)


def test_every_file_that_the_page_names_exists() -> None:
    """A name may be relative to a subfolder or to the top of the repository."""
    named = set(re.findall(r"`([\w/]+(?:\.py|\.md|/))`", PAGE.read_text()))
    tops = ("fsm", "storage", "participants", "quiesce", "tests", "specs", "docs")
    paths = [
        f"/{path.relative_to(REPOSITORY).as_posix()}{'/' if path.is_dir() else ''}"
        for top in tops
        for path in (REPOSITORY / top, *(REPOSITORY / top).rglob("*"))
    ]
    assert len(named) > 40
    assert [name for name in named if not any(path.endswith(f"/{name}") for path in paths)] == []
