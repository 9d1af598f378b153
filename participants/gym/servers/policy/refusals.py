"""Which errors of a model server may be due to the fields that we added, and what is learned from
them (W12). A level is a place in a format's `asks`: 0 asks for the most."""

from __future__ import annotations

import re
from collections.abc import Hashable, Mapping
from typing import Any

from attrs import define

from quiesce.participants.gym.servers.policy.asking import ModelRequest
from quiesce.participants.gym.servers.policy.reading import ModelReply

IN_A_ROW = 3  # calls that needed a lower level, after which it is no accident
RECHECK_CALLS = 100  # one of so many asks for everything again: servers are replaced
_NOT_UNDERSTOOD, _VAGUE = (400, 422, 501), (404, 500)
_OF_A_FIELD = re.compile(
    r"log.?prob|token.?ids|json compliant|not (supported|permitted)"
    r"|(unknown|unsupported|unrecognized|unexpected|extra)[\w ]{0,20}(field|param|arg|input)",
    re.IGNORECASE,
)


def is_refusal(answer: ModelReply, asked: ModelRequest) -> bool:
    """Does it say that the request was not understood, or speak of what we added?"""
    if answer.error is None or not asked.added:
        return False
    names = (name for name in asked.added if not name.isalpha())  # `include` is any error's word
    named = any(name in answer.error for name in names) or _OF_A_FIELD.search(answer.error)
    return bool(named) or answer.reply.status in _NOT_UNDERSTOOD


def is_vague(answer: ModelReply, asked: ModelRequest) -> bool:
    """Some servers refuse so, and all say it in passing trouble."""
    return bool(asked.added) and answer.reply.status in _VAGUE


def kind_of(request: Mapping[str, Any]) -> Hashable:
    """Its model and the options that it uses, such as `stream` and `tools`: servers refuse
    combinations."""
    used = frozenset(name for name, value in request.items() if value)
    return hash((str(request.get("model")), used))


@define
class Learned:
    """Of one kind of request. To lose the tokens of many calls is worse than to be refused a few
    times, so the level is slow to fall and quick to rise."""

    _level: int = 0
    _answered: bool = False
    _calls: int = 0
    _lower_in_a_row: int = 0

    def first_level(self) -> int:
        """For one more call."""
        self._calls += 1
        return self._level if self._calls % RECHECK_CALLS else 0

    def answered_at(self, level: int, *, refused: bool) -> bool:
        """refused: a higher level was, clearly. Returns whether less is asked from now on."""
        self._lower_in_a_row = self._lower_in_a_row + 1 if level > self._level else 0
        falls = self._lower_in_a_row >= (1 if refused and not self._answered else IN_A_ROW)
        if falls or level <= self._level:
            self._level, self._answered, self._lower_in_a_row = level, True, 0
        return falls
