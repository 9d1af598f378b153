"""A process loads numpy only if its code does, and a run cannot tell when that happened."""

from __future__ import annotations

import importlib
import subprocess
import sys

import pytest

from quiesce.replay.patches.late_imports import PatchingFinder

SESSION = """
import asyncio, os, sys
from starlette.responses import Response
from quiesce.servers.resource.request_log import RequestLog
from quiesce.storage.journal.journal import Beginning

{before}

async def app(scope, receive, send):
    print("numpy" in sys.modules)
    {statement}
    print(rand(), os.urandom(8).hex())
    await Response()(scope, receive, send)

Beginning.now = lambda at_us, wall_us: Beginning("ab" * 33, at_us, wall_us)
scope = dict(type="http", method="POST", path="/", query_string=b"", headers=[])
asyncio.run(RequestLog().call_and_log(app, scope, b""))
"""


def printed(before: str, statement: str) -> list[str]:
    code = SESSION.format(before=before, statement=statement)
    return subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()


@pytest.mark.parametrize(
    "statement", ["from numpy.random import rand", "import numpy; rand = numpy.random.rand"]
)
def test_a_first_import_of_numpy_changes_no_random_number(statement):
    was_loaded, drawn = printed("", statement)
    assert was_loaded == "False"
    assert printed("import numpy.random", statement) == ["True", drawn]


def test_a_module_is_patched_once_beside_a_hook_that_asks_all_others(tmp_path, monkeypatch):
    class Delegating:
        def find_spec(self, *search):
            others = [finder for finder in sys.meta_path if finder is not self]
            return next(filter(None, (finder.find_spec(*search) for finder in others)), None)

    (tmp_path / "imported_late.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [Delegating(), *sys.meta_path])
    patched = []
    PatchingFinder({"imported_late": patched.append}).install()
    importlib.import_module("imported_late")
    assert patched == [sys.modules.pop("imported_late")]
