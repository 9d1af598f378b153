"""The base class of quiesce's errors, and the error for a value that cannot be stored."""

from __future__ import annotations

from typing import Any

from quiesce.util.logs import plain
from quiesce.util.secrets import redacted_urls


class QuiesceError(Exception):
    """The base class of quiesce's own errors.

    These errors can be pickled with their attributes, so they cross process boundaries. Their text
    is one line without control characters, because it may quote servers, codecs and files. The
    attributes keep the original text.
    """

    def __str__(self) -> str:
        return plain(redacted_urls(super().__str__()))

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuilt, (type(self), self.args, self.__dict__)


def _rebuilt(
    kind: type[QuiesceError], args: tuple[Any, ...], state: dict[str, Any]
) -> QuiesceError:
    """Recreate a pickled error without calling its `__init__`."""
    error = kind.__new__(kind, *args)
    error.__dict__.update(state)
    return error


class BadValue(QuiesceError, ValueError):
    """A participant provided a value that a snapshot cannot hold (S12).

    Attributes:
        where: The document, record or fact, with the path of keys, such as `state.json:
            loader.cursor[3]`.
        why: What is wrong with the value.
        participant: The value's owner, if the error is raised outside that participant's hooks.
    """

    def __init__(self, where: str, why: str, participant: str | None = None) -> None:
        super().__init__(f"{where}: {why}")
        self.where, self.why, self.participant = where, why, participant
