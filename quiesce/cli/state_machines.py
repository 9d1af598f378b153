"""`quiesce diagram` and `quiesce check`: draw and model-check the state machine tables."""

from __future__ import annotations

import argparse
from typing import Any

from attrs import asdict

from quiesce.cli.command import Command, at_least, print_json, print_lines, print_result
from quiesce.fsm.checking.diagram import markdown, mermaid
from quiesce.fsm.checking.explore import EVERY_TABLE, SIZES, Check
from quiesce.fsm.tables.job import JOB, JOB_STEP
from quiesce.fsm.tables.ledger import LEDGER
from quiesce.fsm.tables.sandbox import SANDBOX
from quiesce.fsm.tables.table import StateTable
from quiesce.query.locations import OK, REFUSED, USAGE, Failed

TABLES: dict[str, StateTable] = {
    table.name: table for table in (*EVERY_TABLE, JOB, JOB_STEP, LEDGER, SANDBOX)
}


def _add_diagram_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("table", choices=list(TABLES), help="the state machine to print")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--markdown", action="store_true", help="print a Markdown table instead")
    form.add_argument("--json", action="store_true", help="print the table as JSON")


def _diagram(args: argparse.Namespace) -> int:
    """Run `quiesce diagram`, and return its exit code."""
    table = TABLES[args.table]
    draw = markdown if args.markdown else mermaid
    print_result(args, _data(table), draw(table).splitlines())
    return OK


def _data(table: StateTable) -> dict[str, Any]:
    """Return a state machine's states, events and transitions as JSON data."""
    states = [
        {
            "name": state.name,
            "rollouts": state.rollouts,
            "step": state.step,
            "terminal": state.terminal,
            "moves": dict(state.moves),
        }
        for state in table.lines
    ]
    return {
        "name": table.name,
        "initial": table.initial,
        "events": list(table.events),
        "states": states,
    }


def _add_check_arguments(parser: argparse.ArgumentParser) -> None:
    # Some transitions can only fire with at least a caller, a callee and one fault.
    parser.add_argument("--servers", type=at_least(2), help="servers in the model; needs --faults")
    parser.add_argument("--faults", type=at_least(1), help="faults to inject; needs --servers")


def _check(args: argparse.Namespace) -> int:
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


DIAGRAM = Command(
    "diagram",
    "for quiesce's developers: print an internal state machine as a Mermaid diagram",
    _add_diagram_arguments,
    _diagram,
    json=False,
)
CHECK = Command(
    "check",
    "for quiesce's developers: model-check its state machines (to check snapshots, use verify)",
    _add_check_arguments,
    _check,
)
