"""Finds the paths that a change has touched, which choose the slow suites.

A branch is compared with the remote's default branch. A fresh clone of that branch itself does not
show which commits are new, so there all recent commits count. They are divided at each pause in
which CI can have run. The newest batch is certainly part of the change, and so comes first.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.ci import rounds

NAMES = ("--name-only", "--no-renames")  # A move counts at both of its ends.


def tracked_files(repository: Path = rounds.REPOSITORY) -> list[str]:
    return _git(repository, "ls-files")


def is_commit(name: str, repository: Path = rounds.REPOSITORY) -> bool:
    return bool(_git(repository, "rev-parse", "--verify", "--quiet", f"{name}^{{commit}}"))


def batches(base: str | None = None, repository: Path = rounds.REPOSITORY) -> list[set[str]]:
    """Return the changed paths in batches, newest first. A tree without git has none."""
    head = _git(repository, "rev-parse", "HEAD")
    fork = _git(repository, "merge-base", "HEAD", base or "origin/HEAD")
    if fork and (base or fork != head):
        found = [_changed_since(fork[0], repository)]
    else:
        found = [_changed_since("HEAD", repository), *_recent_batches(repository)]
    return [batch for batch in found if batch]


def _changed_since(commit: str, repository: Path) -> set[str]:
    untracked = _git(repository, "ls-files", "--others", "--exclude-standard")
    return {*_git(repository, "diff", *NAMES, commit, "--"), *untracked}


def _recent_batches(repository: Path) -> list[set[str]]:
    """Return the batches of this round, so that a fix also meets the suites of the failed change.

    A round begins in the middle of a change, so the hours before it count too.
    """
    log = ("log", "--no-show-signature")
    starts = rounds.starts(map(int, _git(repository, *log, "--format=%ct")))
    if not starts:
        return []
    since = f"--max-age={starts[-1] - rounds.SHORTEST_S}"
    found: list[set[str]] = []
    newer_time = None
    for line in _git(repository, *log, since, "--format=/%ct", *NAMES):
        if not line.startswith("/"):
            found[-1].add(line)
            continue
        time = int(line[1:])
        if newer_time is None or newer_time - time >= rounds.PAUSE_S:
            found.append(set())
        newer_time = time
    return found


def _git(repository: Path, *arguments: str) -> list[str]:
    """Return the lines that git prints, which are none if it fails."""
    command = ["git", "-c", "core.quotePath=false", *arguments]
    done = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)
    return [] if done.returncode else [line for line in done.stdout.splitlines() if line]
