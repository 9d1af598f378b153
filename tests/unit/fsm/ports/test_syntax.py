"""Parsing survives another parse in its middle."""

import ast
import gc

from quiesce.fsm.ports.syntax import statements_of


def test_a_parse_that_another_one_interrupts_succeeds():
    others = ["y = 1"]

    def parse_another(*_):  # a collection is what lets other threads run during a parse
        if others:
            ast.parse(others.pop())

    gc.collect(0)
    gc.callbacks.append(parse_another)
    try:
        assert len(statements_of("x = [1, 2]\n" * 2000)) == 2000
    finally:
        gc.callbacks.remove(parse_another)
