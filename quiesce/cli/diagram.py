"""`quiesce diagram`: draw a state machine table."""

from __future__ import annotations

import argparse
from typing import Any

from quiesce.cli.command import print_result
from quiesce.fsm.checking.diagram import markdown, mermaid
from quiesce.fsm.checking.explore import EVERY_TABLE
from quiesce.fsm.tables.job import JOB, JOB_STEP
from quiesce.fsm.tables.ledger import LEDGER
from quiesce.fsm.tables.model_server import MODEL_SERVER
from quiesce.fsm.tables.sandbox import SANDBOX
from quiesce.fsm.tables.table import StateTable
from quiesce.query.locations import OK

TABLES: dict[str, StateTable] = {
    table.name: table for table in (*EVERY_TABLE, JOB, JOB_STEP, LEDGER, MODEL_SERVER, SANDBOX)
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("table", choices=list(TABLES), help="the state machine to print")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--markdown", action="store_true", help="print a Markdown table instead")
    form.add_argument("--json", action="store_true", help="print the table as JSON")


def execute(args: argparse.Namespace) -> int:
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
