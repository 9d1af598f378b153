"""The pages on storage and keys work as printed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.docs import snippets
from tests.fresh import REPOSITORY


@pytest.mark.parametrize("page", ["storage.md", "keys.md"])
def test_the_page_works_as_printed(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snippets, "KEY", {}, raising=False)  # their reader starts without a key
    environment = {"PATH": f"{Path(sys.prefix) / 'bin'}:/usr/bin:/bin", "HOME": str(tmp_path)}
    snippets.play(REPOSITORY / "docs" / page, tmp_path, environment=environment)
