"""A process from the fork server behaves like a new interpreter."""

import subprocess

import pytest

from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python

pytestmark = pytest.mark.new_interpreters

PROGRAM = """
import atexit, os, sys

print(__name__, __file__, sys.argv, sys.path, os.getcwd(), sorted(os.environ.items()))
print(os.getppid(), os.getsid(0) == os.getpid())
atexit.register(print, "quiesce" in sys.modules, file=sys.stderr)
sys.exit(3)
"""
AGENT = """
import sys

async def is_forked(task):
    return float("tests.jobs.fork_server" in sys.orig_argv)
"""


@pytest.mark.parametrize("is_module", [False, True])
def test_a_fork_differs_only_in_its_imports(tmp_path, monkeypatch, fork_client, is_module):
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    command = ["-m", "program"] if is_module else [program]

    def run(**variables):
        with python(*command, "word", cwd=tmp_path, env={"A": "b=c", **variables}) as process:
            return finish(process)

    _, expected, _ = run()
    monkeypatch.setattr(subprocess, "_fork_exec", fork_client.fork_exec)
    assert run() == (3, expected, "True\n")
    assert run(PYTHONHASHSEED="7")[2] == "False\n"


def test_a_forked_run_forks_its_supervisor(tmp_path, monkeypatch, fork_client, model):
    monkeypatch.setattr(subprocess, "_fork_exec", fork_client.fork_exec)
    (tmp_path / "agent.py").write_text(AGENT)
    folder = Folder(tmp_path, model)
    folder.write([{"name": "a"}])
    folder.run(agent=("--agent", "agent:is_forked"))
    assert [result["reward"] for result in folder.results()] == [1]
