"""Kills and restarts one trainer, with and without quiesce.

    python -m tests.trainers.drill NAME [--short] [--keep FOLDER]

The module in_NAME in this folder has `live(probe)`, which runs one attempt of the example on the
stand-in model. Every batch of the killed run must equal that of an uninterrupted run. A module
that cannot run without quiesce has a `drill` of its own instead.
"""

import argparse
import asyncio
import importlib
import json
import multiprocessing
import os
import re
import signal
import socket
import sys
from contextlib import redirect_stdout, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from tests.trainers.probe import Probe
from tests.trainers.stand_in import GROUPS, SIBLINGS, STEPS, write_tokenizer

# The trainer writes checkpoints at steps 3, 6, 9 and 12.
KILLS = [("generating", 5), ("checkpointing", 6), ("training", 8), ("saving", 9)]
LIFE_TIMEOUT_S = 600.0


def be(live, folder, log, quiesce, kill):
    os.setsid()
    with (folder / "log.txt").open("ab") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    live(Probe(folder, log, quiesce, kill, os.getpid()))


def run(live, folder, kills, *, quiesce):
    """Run one attempt per entry of `kills`, and return the events that each attempt logged.

    Attempts are forked, because importing a trainer takes longer than running an attempt.
    """
    write_tokenizer(folder / "model")
    lives = []
    for number, kill in enumerate(kills):
        log = folder / f"life_{number}.jsonl"
        fork = multiprocessing.get_context("fork")
        process = fork.Process(target=be, args=(live, folder, log, quiesce, kill))
        process.start()
        try:
            process.join(LIFE_TIMEOUT_S)
            ended = process.exitcode
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        tail = "\n".join((folder / "log.txt").read_text(errors="replace").splitlines()[-60:])
        assert ended == (-signal.SIGKILL if kill else 0), f"{tail}\n{log}: exit {ended}"
        lives.append([json.loads(line) for line in log.read_text().splitlines()])
    return lives


def of(event, *lives):
    return [told for life in lives for told in life if told["event"] == event]


def turns_in(*lives):
    return [tuple(told["turn"]) for told in of("turn", *lives)]


def redone(*lives):
    """Return the last attempt's regenerated turns and tokens, and seconds to its first new turn."""
    *before, last = lives
    known = set(turns_in(*before))
    again = [told for told in of("turn", last) if tuple(told["turn"]) in known]
    new = [told["at"] for told in of("turn", last) if tuple(told["turn"]) not in known]
    seconds = f"{new[0] - of('begins', last)[0]['at']:.1f}"
    return len(again), sum(told["tokens"] for told in again), seconds


def check_batches(whole, lives):
    expected = {told["step"]: told["rows"] for told in of("learns", whole)}
    assert list(expected) == list(range(1, STEPS + 1))
    assert {told["step"] for told in of("learns", *lives)} == set(expected)
    for told in of("learns", *lives):
        assert told["rows"] == expected[told["step"]], f"the batch of step {told['step']} differs"


def check(whole, lives):
    check_batches(whole, lives)
    assert all(len(told["rows"]) == GROUPS * SIBLINGS for told in of("learns", whole))
    for life in lives:
        # A rollout may have been saved between its model call and its environment step.
        moves, turns = len(of("move", life)), len(of("turn", life))
        assert moves <= turns + 2 * GROUPS * SIBLINGS, "environments made saved moves again"
    newest = {}
    for life in lives:
        # Only a rollout's newest reply can have been lost before it reached the log.
        turns = [((group, member), turn) for group, member, turn in turns_in(life)]
        lost = [(name, turn) for name, turn in turns if turn < newest.get(name, 0)]
        assert not lost, f"finished turns were generated again: {lost}"
        newest |= dict(turns)
    assert of("move", whole), "no move was observed"


def check_no_warnings(folder):
    said = (folder / "log.txt").read_text(errors="replace")
    warnings = re.findall(
        ".*(?:starts over|Stopped waiting|are not saved|are not used|was recorded).*", said
    )
    assert not warnings, warnings


def check_bypass_is_reported(live, folder):
    """Imitate a release of the trainer whose rollouts never reach `play`."""
    with patch("rollouts.play", lambda job, group, member, loop, **_: loop()):
        run(live, folder, [("checkpointing", 3)], quiesce=True)
    output = (folder / "log.txt").read_text(errors="replace")
    assert re.search("Step 1 .* no model call was recorded", output), output[-5000:]


def imported(name):
    """Import a trainer's module, hiding its missing-GPU warnings, which would spoil the table."""
    errors = os.dup(2)
    with Path(os.devnull).open("wb") as nowhere:
        os.dup2(nowhere.fileno(), 2)
    try:
        with redirect_stdout(sys.stderr):
            return importlib.import_module(f"tests.trainers.in_{name}")
    finally:
        os.dup2(errors, 2)


def drill(name, folder, *, short):
    module = imported(name)
    kills = [kill for kill in KILLS if not (short and kill[0] == "checkpointing")]
    if hasattr(module, "drill"):
        return module.drill(folder, kills, short=short)
    # The reference run has no kills and no quiesce, which also shows that recording has no effect.
    (whole,) = run(module.live, folder / "whole", [None], quiesce=False)
    runs = {"quiesce": run(module.live, folder / "quiesce", [*kills, None], quiesce=True)}
    check(whole, runs["quiesce"])
    check_no_warnings(folder / "quiesce")
    if not short:
        runs["alone"] = run(module.live, folder / "alone", [*kills, None], quiesce=False)
        check_bypass_is_reported(module.live, folder / "bypassed")
    if hasattr(module, "check_glue"):
        asyncio.run(module.check_glue(folder / "glue"))
    return print_costs(module.TITLE, kills, runs.values())


def print_costs(title, kills, runs):
    for number, (doing, step) in enumerate(kills):
        costs = [redone(*lives[: number + 2]) for lives in runs]
        cells = (" / ".join(map(str, figures)) for figures in zip(*costs, strict=True))
        print("|", " | ".join([title, f"{doing}, step {step}", *cells]), "|", flush=True)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("name")
    parser.add_argument("--short", action="store_true", help="three kills, and no run alone")
    parser.add_argument("--keep", type=Path, help="a new folder for the runs, which stays")
    given = parser.parse_args()
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        parser.error(
            "trainers call outside hosts: use `make test-trainers`, which has only loopback"
        )
    with TemporaryDirectory() as made:
        drill(given.name, (given.keep or Path(made)).resolve(), short=given.short)


if __name__ == "__main__":
    main()
