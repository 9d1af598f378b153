"""Compares a run that crashed with an undisturbed one."""

from __future__ import annotations

from functools import cache

from tests.crashes.parity.differences import differences
from tests.crashes.parity.done import Done
from tests.crashes.parity.runs import run

whole = cache(run)


def check(again: Done) -> None:
    found = differences(whole(again.plan), again)
    assert not found, "\n".join(found)
