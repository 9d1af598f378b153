"""Parsing still works if another parse interrupts it."""

import ast
import gc

from quiesce.util.syntax import statements_of


def test_a_parse_succeeds_when_another_parse_interrupts_it():
    others = ["y = 1"]

    def parse_another(*_):  # Other threads can run during a parse when the GC collects.
        if others:
            ast.parse(others.pop())

    gc.collect(0)
    gc.callbacks.append(parse_another)
    try:
        assert len(statements_of("x = [1, 2]\n" * 2000)) == 2000
    finally:
        gc.callbacks.remove(parse_another)
