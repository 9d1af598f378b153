"""Renders docs/parts/nemo-gym-servers*.md from the survey's results."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from pathlib import Path

from attrs import frozen

DOCS = Path(__file__).parents[2] / "docs" / "parts"
PAGES = {"0.4.0": DOCS / "nemo-gym-servers.md", "0.7.0": DOCS / "nemo-gym-servers-0.7.md"}
GIVEN_UP, NOT_HERE = "starts over", "not run"
HEAD = """# NeMo Gym {release} environments

This page is for users of stock NeMo Gym servers.
It lists how [`checkpointed_nemo_server`](nemo-gym.md) saves each of the
{count} resources servers in
nemo-gym {version}. It picks the `sessions` value shown here by default.

`make survey-nemo-gym GYM={release}` generates the page, with no network or GPU. It plays one
recorded rollout per server, restores the session into a new process before each request, and
compares every reply. Requests outside that rollout are untested. Where a rollout could not settle
the question, the entry comes from reading the server's code.

| Group | Servers |
|---|---|
"""
# Maps each survey result to the heading and the text of its section.
SECTIONS = {
    "keeps nothing": ("Stateless", "These keep no state between calls: `sessions=()`."),
    "dictionaries": (
        "Dictionaries",
        'These keep sessions in dictionaries, which are saved: `sessions="dictionaries"`.',
    ),
    "made again": ("Replayed", 'A restore replays their requests: `sessions="replay"`.'),
    GIVEN_UP: ("Not saved", "Their rollouts start over after a crash, unless you write a codec."),
    NOT_HERE: (
        "Not tested",
        "The survey could not run these. Their rollouts start over after a crash, unless you\n"
        "[pass `sessions` or a codec](nemo-gym.md#save-a-custom-server).",
    ),
    "not tried yet": ("Pending", "Run `make survey-nemo-gym` again to test these."),
}
# Patterns of server errors, each with an explanation for a user who wants to run the server.
MEANINGS = (
    (r"No module named '(\w+)", "needs the package `{}`"),
    (r"(\w+)\n +Field required", "needs `{}` in its configuration"),
    (r"Name or service not known|name resolution|'git', 'clone'", "needs the network"),
    (r"No such file or directory: '(?:\S*/site-packages/)?([^']+)'", "needs the file `{}`"),
    (r"/site-packages/(\S+) not found", "needs the file `{}`"),
    (r"(\w+) is required .* not found on PATH", "needs the program `{}`"),
    (
        r", (\w+ /\S*) .*, (?:is answered otherwise|gets a different response) (.*)",
        "`{}` is answered otherwise {}",
    ),
    (r", (\w+ /\S*) .*, is answered with (\d+)", "`{}` is answered with {}"),
    (r", (\w+ /\S*) .*, (the server.*)", "`{}`: {}"),
    (r"the session is not saved: (.*)", "{}"),
)


@frozen
class Found:
    """The survey's result for one server. `why` is the reason, or the unedited error text."""

    name: str
    how: str = "not tried yet"
    calls: int = 0
    why: str = ""


def page(found: list[Found], version: str) -> str:
    counts = Counter(server.how for server in found)
    release = version.rpartition(".")[0]
    lines = [HEAD.format(count=len(found), version=version, release=release).rstrip("\n")]
    lines += [f"| {title} | {counts[how]} |" for how, (title, _) in SECTIONS.items() if counts[how]]
    for how, (title, text) in SECTIONS.items():
        these = [server for server in found if server.how == how]
        if not these:
            continue
        lines += ["", f"## {title}", "", text, ""]
        if how in (GIVEN_UP, NOT_HERE):
            lines += ["| Server | Reason |", "|---|---|"]
            lines += [f"| {server.name} | {reason(server.why)} |" for server in these]
        else:
            lines += textwrap.wrap(", ".join(server.name for server in these) + ".", 100)
    return "\n".join(lines) + "\n"


def reason(problem: str) -> str:
    """Return a known error's explanation, or else the first sentence of the error's last line."""
    for pattern, meaning in MEANINGS:
        if found := re.findall(pattern, problem):
            values = found[-1] if isinstance(found[-1], tuple) else (found[-1],)
            return _cell(meaning.format(*values))
    last_line = problem.strip().splitlines()[-1].split(". ")[0]
    return _cell(re.sub(r"^[\w.]+(Error|Exception): ", "", last_line))


def _cell(text: str) -> str:
    return re.sub(r"/\S*/site-packages/", "", text).replace("|", "/").strip()
