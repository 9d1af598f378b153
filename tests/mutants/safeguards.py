"""The list of all safeguards of the Gym servers, the store and the engine, each with its test.

`make mutants` removes them one at a time (`python -m tests.mutants`). tests/model/test_mutants.py
does the same for the rules that are declared in the state tables.
"""

from __future__ import annotations

import importlib
import pkgutil

from tests import mutants

SAFEGUARDS = tuple(
    row
    for module in pkgutil.iter_modules(mutants.__path__)
    if not module.name.startswith(("_", "test_", "safeguard"))
    for row in getattr(importlib.import_module(f"tests.mutants.{module.name}"), "ROWS", ())
)
