"""The options of `quiesce run` and `quiesce fork`."""

import pytest

from quiesce.cli import COMMANDS
from quiesce.cli.command import parse
from quiesce.run.settings import BatchSettings


@pytest.mark.parametrize(
    ("short", "full"),
    [
        ("run t --o a --mod u --samp 2", "run t --out a --model u --samples 2"),
        ("run t --check-t=5s --no", "run t --check-timeout 5s --no-quotes"),
        ("fork a p0_g0 --s 1 --m u", "fork a p0_g0 --say 1 --model u"),
    ],
)
def test_abbreviations_of_the_release_keep_their_meaning(short: str, full: str) -> None:
    assert parse(COMMANDS, short.split()) == parse(COMMANDS, full.split())


def test_each_tool_gets_its_own_reads() -> None:
    tools = "--tool a=m:a --tool b=m:b --tool-reads a=/x --tool-reads a=/y"
    args = parse(COMMANDS, f"run t --out o --model http://m/v1 {tools}".split())
    settings = BatchSettings(tools=dict(args.tools), reads=tuple(args.reads))
    assert [tool.reads for tool in settings._tools().values()] == [["/x", "/y"], []]
