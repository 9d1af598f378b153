"""Detects that a model server rejects capture fields, and remembers which it accepts (W12).

A level is an index into a format's `asks`. Level 0 adds the most fields.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Mapping
from typing import Any

from attrs import define

from quiesce.participants.gym.servers.policy.asking import ModelRequest
from quiesce.participants.gym.servers.policy.reading import ModelReply

IN_A_ROW = 3  # consecutive calls that need fewer fields before that becomes the default
RECHECK_CALLS = 100  # every 100th call tries all fields again, since servers get replaced
_NOT_UNDERSTOOD, _VAGUE = (400, 422, 501), (404, 500)
_OF_A_FIELD = re.compile(
    r"log.?prob|token.?ids|json compliant|not (supported|permitted)"
    r"|(unknown|unsupported|unrecognized|unexpected|extra)[\w ]{0,20}(field|param|arg|input)",
    re.IGNORECASE,
)


def is_refusal(answer: ModelReply, asked: ModelRequest) -> bool:
    """Return whether the error calls the request invalid, or mentions a capture field."""
    if answer.error is None or not asked.added:
        return False
    # Skip plain words such as `include`, which any error may contain.
    names = (name for name in asked.added if not name.isalpha())
    named = any(name in answer.error for name in names) or _OF_A_FIELD.search(answer.error)
    return bool(named) or answer.reply.status in _NOT_UNDERSTOOD


def is_vague(answer: ModelReply, asked: ModelRequest) -> bool:
    """Return whether the error is a 404 or 500, which may be a rejection or just transient."""
    return bool(asked.added) and answer.reply.status in _VAGUE


def kind_of(request: Mapping[str, Any]) -> Hashable:
    """Return a key for the request's model and the options that it uses, such as `stream`.

    Servers reject capture fields only in certain combinations with these.
    """
    used = frozenset(name for name, value in request.items() if value)
    return hash((str(request.get("model")), used))


@define
class AcceptedLevel:
    """The level at which one kind of request is sent.

    Losing the tokens of many calls is worse than a few rejections, so fields are dropped slowly and
    added back quickly.
    """

    _level: int = 0
    _answered: bool = False
    _calls: int = 0
    _lower_in_a_row: int = 0

    def first_level(self) -> int:
        """Count a new call, and return the level to try first."""
        self._calls += 1
        return self._level if self._calls % RECHECK_CALLS else 0

    def answered_at(self, level: int, *, refused: bool) -> bool:
        """Record a success at `level`, and return whether fewer fields are sent from now on.

        Args:
            refused: Whether the server clearly rejected a try with more fields.
        """
        self._lower_in_a_row = self._lower_in_a_row + 1 if level > self._level else 0
        falls = self._lower_in_a_row >= (1 if refused and not self._answered else IN_A_ROW)
        if falls or level <= self._level:
            self._level, self._answered, self._lower_in_a_row = level, True, 0
        return falls
