"""Runs a test on each real file system whose power can be cut."""

from __future__ import annotations

import pytest

from tests.crashes.disk import FILE_SYSTEMS


def on_each(kind: str) -> pytest.MarkDecorator:
    """Parametrize a test by file system. Its attempts are counted as "kind, ext4" and so on."""
    cases = [
        pytest.param(name, marks=pytest.mark.tries(f"{kind}, {name}")) for name in FILE_SYSTEMS
    ]
    return pytest.mark.parametrize("file_system", cases)
