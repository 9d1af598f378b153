"""The options of `quiesce run` and `quiesce fork`."""

from quiesce.cli import COMMANDS
from quiesce.cli.command import parse
from quiesce.run.settings import BatchSettings


def test_each_tool_gets_its_own_reads() -> None:
    tools = "--tool a=m:a --tool b=m:b --tool-reads a=/x --tool-reads a=/y"
    args = parse(COMMANDS, f"run t --out o --model http://m/v1 {tools}".split())
    settings = BatchSettings(tools=dict(args.tools), reads=tuple(args.reads))
    assert [tool.reads for tool in settings._tools().values()] == [["/x", "/y"], []]
