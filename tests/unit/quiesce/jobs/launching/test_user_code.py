"""A job warns of a participant that its workers would change in vain."""

import sys
from functools import partial

import pytest

from quiesce import Job, Participant

MODULE = """
import quiesce
class Cache(quiesce.Participant):
    name = "answers"
cache = Cache()
"""


class Cache(Participant):
    name = "answers"

    def __init__(self):
        self.by_answer = {}


def is_warned(tmp_path, caplog, agent, participant):
    caplog.clear()
    Job(tmp_path / "job", agent=agent, model="http://127.0.0.1:1", participants=[participant])
    return any("answers" in message for message in caplog.messages)


def test_a_participant_or_its_state_is_pickled_with_the_agent(tmp_path, caplog):
    cache = Cache()
    assert is_warned(tmp_path, caplog, lambda task: cache.by_answer, cache)
    assert is_warned(tmp_path, caplog, partial(lambda seen, task: 1, cache.by_answer), cache)
    assert not is_warned(tmp_path, caplog, lambda task: Cache().by_answer, cache)


@pytest.mark.parametrize(("source", "has_copy"), [("import my_cache", True), ("", False)])
def test_a_module_of_the_agent_creates_the_participant(
    tmp_path, caplog, monkeypatch, source, has_copy
):
    (tmp_path / "my_cache.py").write_text(MODULE)
    (tmp_path / "my_player.py").write_text(f"{source}\ndef run(task): pass")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        cache = __import__("my_cache").cache
        assert is_warned(tmp_path, caplog, "my_player:run", cache) == has_copy
    finally:
        del sys.modules["my_cache"]
