"""Invariants that must hold when a trainer process has finished the job."""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from quiesce.models.apis.api import Generation
from tests.assembled.trainer import Anchors
from tests.kills.lost.processes import GROUP, PROMPTS, TURNS, Folder

ROLLOUTS = [f"p{prompt}_g{number}" for prompt in range(PROMPTS) for number in range(GROUP)]
UNDISTURBED = list(itertools.accumulate(range(1, TURNS + 1)))


def results(job: Folder) -> Iterator[str]:
    """Check that each rollout was trained once, with an undisturbed result and its own tokens."""
    anchors = Anchors(job.anchors)
    rows = [row for step in anchors.steps() for row in anchors.read(step)["rows"].items()]
    if (names := sorted(name for name, _ in rows)) != ROLLOUTS:
        yield f"rollouts are lost or doubled: {names} were trained"
    tokens = {row["rollout"]: row["token_ids"] for row in job.noted("row")}
    for name, row in rows:
        if (counts := row["result"]["counts"]) != UNDISTURBED:
            yield f"{name}: an effect is lost or doubled: {counts}"
        heard = [token for said in row["result"]["heard"] for token in Generation(1, "", said).ids]
        if tokens[name] != heard:
            yield f"{name}: its training row has other tokens than it heard"
    ended = json.loads(job.ended.read_text())
    if ended["trained"] != PROMPTS or ended["left"]:
        yield f"the ledger has {ended['trained']} groups trained, and left are {ended['left']}"


def run_numbers(job: Folder) -> Iterator[str]:
    """Check the run numbers of the first trainer process, and yield each problem.

    Runs count up from 0, only the last is sealed, and no run applies an effect after a later one.
    """
    sent, sealed, effects = (_runs(job, event) for event in ("sent", "sealed", "effect"))
    for name in ROLLOUTS:
        if sent[name] != list(range(len(sent[name]))) or sealed[name] != sent[name][-1:]:
            yield f"{name}: runs {sent[name]} were sent, and {sealed[name]} sealed"
        applied = [int(run.partition(".")[2]) for run in effects[name]]
        if applied != sorted(applied) or not {*applied} <= {*sent[name]}:
            yield f"{name}: runs {sent[name]} were sent, and effects are of {applied}"


def start_overs(job: Folder) -> int:
    return len({(run["rollout"], run["lineage"]) for run in job.noted("sent") if run["lineage"]})


def redone(job: Folder, event: str) -> int:
    return len(job.noted(event)) - len(ROLLOUTS) * TURNS


def _runs(job: Folder, event: str) -> dict[str, list[Any]]:
    runs = defaultdict[str, list[Any]](list)
    for one in job.noted(event):
        if "run" in one:  # A program's command does not know its run number.
            runs[one["rollout"]].append(one["run"])
    return runs
