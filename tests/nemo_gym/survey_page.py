"""docs/nemo-gym-servers*.md, from what the survey found."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from pathlib import Path

from attrs import frozen

DOCS = Path(__file__).parents[2] / "docs"
PAGES = {"0.4.0": DOCS / "nemo-gym-servers.md", "0.7.0": DOCS / "nemo-gym-servers-0.7.md"}
GIVEN_UP, NOT_HERE = "starts over", "not run"
HEAD = """# The environments of NeMo Gym {release}

All {count} resources servers of nemo-gym {version}, wrapped by `checkpointed`, each played with one
rollout that the package has recorded. Before each request the session moved into a new process, as
after a crash, and every answer was compared. What the recorded rollout never asks for is not; what
it could not show was read in the server's code.
`make survey-nemo-gym GYM={release}` writes this page, without a network and a GPU.

| | servers |
|---|---|
"""
WORDS = {
    "keeps nothing": "keep nothing between calls: `sessions=()`",
    "dictionaries": 'keep dictionaries by session id, which are saved: `sessions="dictionaries"`',
    "made again": 'are made again from their requests: `sessions="replay"`',
    GIVEN_UP: "start over after a crash, unless somebody writes a codec",
    NOT_HERE: "could not be run where this page was made",
    "not tried yet": "are left for the next `make survey-nemo-gym`",
}
# What servers raise, and what that means to somebody who wants to run them.
MEANINGS = (
    (r"No module named '(\w+)", "needs the package `{}`"),
    (r"(\w+)\n +Field required", "needs `{}` in its configuration"),
    (r"Name or service not known|name resolution|'git', 'clone'", "needs the network"),
    (r"No such file or directory: '(?:\S*/site-packages/)?([^']+)'", "needs the file `{}`"),
    (r"/site-packages/(\S+) not found", "needs the file `{}`"),
    (r"(\w+) is required .* not found on PATH", "needs the program `{}`"),
    (r", (\w+ /\S*) .*, is answered otherwise (.*)", "`{}` is answered otherwise {}"),
    (r", (\w+ /\S*) .*, is answered with (\d+)", "`{}` is answered with {}"),
    (r", (\w+ /\S*) .*, (the server.*)", "`{}`: {}"),
    (r"the session is not saved: (.*)", "{}"),
)


@frozen
class Found:
    """why: as it was raised."""

    name: str
    how: str = "not tried yet"
    calls: int = 0
    why: str = ""


def page(found: list[Found], version: str) -> str:
    counts = Counter(server.how for server in found)
    release = version.rpartition(".")[0]
    lines = [HEAD.format(count=len(found), version=version, release=release).rstrip("\n")]
    lines += [f"| {words} | {counts[how]} |" for how, words in WORDS.items() if counts[how]]
    for how, words in WORDS.items():
        these = [server for server in found if server.how == how]
        if not these:
            continue
        lines += ["", f"## {how[0].upper()}{how[1:]}", "", f"They {words}.", ""]
        if how in (GIVEN_UP, NOT_HERE):
            lines += ["| server | why |", "|---|---|"]
            lines += [f"| {server.name} | {reason(server.why)} |" for server in these]
        else:
            lines += textwrap.wrap(", ".join(server.name for server in these) + ".", 100)
    return "\n".join(lines) + "\n"


def reason(problem: str) -> str:
    """One short sentence: what it means, else the first one of the last line."""
    for pattern, meaning in MEANINGS:
        if found := re.findall(pattern, problem):
            values = found[-1] if isinstance(found[-1], tuple) else (found[-1],)
            return _cell(meaning.format(*values))
    last_line = problem.strip().splitlines()[-1].split(". ")[0]
    return _cell(re.sub(r"^[\w.]+(Error|Exception): ", "", last_line))


def _cell(text: str) -> str:
    return re.sub(r"/\S*/site-packages/", "", text).replace("|", "/").strip()
