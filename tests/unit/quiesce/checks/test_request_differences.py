"""Which differences between the requests of two runs `check_program` accepts."""

import pytest

from quiesce.checks.program_check import first_unexpected
from quiesce.models.apis.requests import Request


def run(*printed):
    """Return the requests of a run in which the tools printed the given texts."""
    messages = [{"role": "tool", "content": text} for text in printed]
    return {
        count: Request.of("/chat/completions", {"messages": messages[:count]})
        for count in range(1, len(messages) + 1)
    }


@pytest.mark.parametrize(
    ("printed", "said"),
    [
        (("id a", "id z\nok", "took 7 ms"), ""),
        (("id z", "id b\nok", "took 1 ms"), "call 1: a line of message 1 is 'id z', not 'id a'"),
        (("id a", "id z\nbad", "took 1 ms"), "call 2: a line of message 2 is 'bad', not 'ok'"),
        (("id a", "id b\nok", "took 1 ms", "more"), "call 4: it is new"),
    ],
)
def test_only_unsaved_lines_that_also_vary_without_a_restore_may_differ(printed, said):
    whole, second = run("id a", "id b\nok", "took 1 ms"), run("id c", "id d\nok", "took 1 ms")
    found = first_unexpected(run(*printed), whole, second, saved=1)
    assert found.removeprefix("the model saw something else in ") == said
