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
        (("id z", "id b\nok", "took 1 ms"), ""),
        (("id a", "id z\nbad", "took 1 ms"), "call 2: a line of message 2 is 'bad', not 'ok'"),
        (("id a", "id b\nok", "took 1 ms", "more"), "call 4: it is new"),
    ],
)
def test_only_lines_that_also_vary_without_a_restore_may_differ(printed, said):
    whole, second = run("id a", "id b\nok", "took 1 ms"), run("id c", "id d\nok", "took 1 ms")
    found = first_unexpected(run(*printed), whole, second, saved=1)
    assert found.removeprefix("the model saw something else in ") == said


def test_a_line_that_was_sent_before_the_save_must_stay_although_it_varies():
    restored = run("id y", "ok") | run("id z")
    found = first_unexpected(restored, run("id a", "ok"), run("id b", "ok"), saved=1)
    assert found.endswith("call 2: a line of message 1 is 'id y', not 'id z'")
