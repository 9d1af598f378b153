"""Maps function names to those in a journal that a script recorded.

A journal identifies steps and thread jobs by module and name. If the agent server ran as a
script, their module was `__main__`. Importing that script for a replay gives it another name.
"""

from __future__ import annotations

import re

from quiesce.storage.journal.journal import (
    STEP,
    Record,
)

MAIN = "__main__"


class SavedNames:
    """The names of the functions in one journal."""

    def __init__(self, journal: Record) -> None:
        steps = {entry.route for entry in journal.entries if entry.server == STEP}
        self._names = steps.union(*(re.findall(r"\S+", job) for job in journal.reads))
        self._of_script = sorted(name for name in self._names if name.startswith(f"{MAIN}."))

    def of(self, name: str) -> str:
        """Return the journal's name for this function, or `name` if there is no match."""
        if name in self._names:
            return name
        same = (saved for saved in self._of_script if name.endswith(saved.removeprefix(MAIN)))
        return max(same, key=len, default=name)
