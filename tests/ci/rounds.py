"""Divides the git history into rounds. The round selects the sample and the slow suites.

CI stores nothing, so only the times of commits can tell new work from a fix. A fix is a few commits
after the pause in which CI ran, and it stays in the round of the failure.
"""

from __future__ import annotations

import math
import subprocess
from collections.abc import Iterable
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
PAUSE_S = 20 * 60  # A run of CI takes longer than this.
NEW_WORK_COMMITS = 8
SHORTEST_S = 3 * 3600  # One change must not span a whole round, or CI would never run in it.
LONGEST_S = 48 * 3600  # Rounds must also advance while all changes are small.


def starts(commit_times: Iterable[int]) -> list[int]:
    """Return the time of the first commit of each round."""
    found: list[int] = []
    previous = -math.inf
    since_pause = 0
    for time in sorted(commit_times):
        since_pause = 1 if time - previous >= PAUSE_S else since_pause + 1
        previous = time
        length_s = SHORTEST_S if since_pause >= NEW_WORK_COMMITS else LONGEST_S
        if not found or time - found[-1] >= length_s:
            found.append(time)
    return found


def of_checkout() -> list[int]:
    """Return the starts of the rounds up to HEAD. A tree without git has none."""
    command = ["git", "log", "--no-show-signature", "--format=%ct"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    return starts(map(int, done.stdout.split()))
