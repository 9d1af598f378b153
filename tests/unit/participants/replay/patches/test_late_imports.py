"""A process loads numpy only if its code does, and a run cannot tell when that happened."""

from __future__ import annotations

import subprocess
import sys

import pytest

SESSION = """
import asyncio, os, sys
from starlette.responses import Response
from quiesce.participants.gym.servers.resource.request_log import RequestLog
from quiesce.participants.rollouts.journal import Beginning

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


@pytest.mark.integration
@pytest.mark.parametrize(
    "statement", ["from numpy.random import rand", "import numpy; rand = numpy.random.rand"]
)
def test_a_first_import_of_numpy_changes_no_random_number(statement):
    was_loaded, drawn = printed("", statement)
    assert was_loaded == "False"
    assert printed("import numpy.random", statement) == ["True", drawn]
