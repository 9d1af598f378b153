"""`quiesce check`: model-check the state machine tables."""

from __future__ import annotations

import argparse

from attrs import asdict

from quiesce.cli.command import at_least, print_json, print_lines
from quiesce.fsm.checking.explore import SIZES, Check
from quiesce.query.locations import OK, REFUSED, USAGE, Failed


def add_arguments(parser: argparse.ArgumentParser) -> None:
    # Some transitions can only fire with at least a caller, a callee and one fault.
    parser.add_argument("--servers", type=at_least(2), help="servers in the model; needs --faults")
    parser.add_argument("--faults", type=at_least(1), help="faults to inject; needs --servers")


def execute(args: argparse.Namespace) -> int:
    """Model-check the state machines. Return 0 if invariants hold and expected transitions fire."""
    size = (args.servers, args.faults)
    if (args.servers is None) != (args.faults is None):
        raise Failed("pass both --servers and --faults, or neither", USAGE)
    check, broken = Check((size,) if None not in size else SIZES), False
    for result in check.results():
        print_json(asdict(result), indent=None) if args.json else print_lines([result])
        if result.problem:
            broken = True
            print_lines(result.counterexample().splitlines(), stderr=True)
    for row in check.never_fired():
        broken = True
        print_lines([f"no checked scenario takes the transition {row}"], stderr=True)
    return REFUSED if broken else OK
