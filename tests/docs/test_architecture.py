"""The paths in docs/contributing/architecture.md match the repository."""

from __future__ import annotations

import re

from tests.fresh import REPOSITORY

PAGE = REPOSITORY / "docs" / "contributing" / "architecture.md"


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
