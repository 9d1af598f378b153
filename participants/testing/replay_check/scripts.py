"""A journal knows steps and thread jobs by module and name. An agent server that was started as a
script had its own in `__main__`, and importing that script for a replay gives them another name."""

from __future__ import annotations

import re

from quiesce.participants.replay.journal import STEP, Record

MAIN = "__main__"


class SavedNames:
    """Of the functions in one journal."""

    def __init__(self, journal: Record) -> None:
        steps = {entry.route for entry in journal.entries if entry.server == STEP}
        self._names = steps.union(*(re.findall(r"\S+", job) for job in journal.reads))
        self._of_script = sorted(name for name in self._names if name.startswith(f"{MAIN}."))

    def of(self, name: str) -> str:
        if name in self._names:
            return name
        same = (saved for saved in self._of_script if name.endswith(saved.removeprefix(MAIN)))
        return max(same, key=len, default=name)
