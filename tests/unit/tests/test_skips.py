"""CI detects unexpected skips."""

from __future__ import annotations

import pytest

from quiesce.checks.conformance import participant
from tests.skips import expected

TORCH = ("tests/unit/test_x.py", 9, "Skipped: could not import 'torch'")


@pytest.mark.parametrize(
    ("skip", "allowed", "fine"),
    [
        (TORCH, "could not import '(ray|torch)'", True),
        (TORCH, "could not import 'ray'", False),
        (TORCH, "", False),
        ((str(participant.__file__), 84, "it has no hook 'renew'"), "", True),
    ],
)
def test_only_allowed_skips_and_conformance_skips_are_expected(
    skip: tuple[str, int, str], allowed: str, fine: bool
) -> None:
    assert expected(skip, allowed) is fine
