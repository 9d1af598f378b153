"""What the readers yield and raise."""

from __future__ import annotations

from typing import Any

from attrs import frozen


@frozen
class Task:
    """One task of a task file.

    Attributes:
        where: Where the task starts, such as "line 12" or, in Parquet, "row 7".
        fields: The task's values by name. They are plain JSON values.
    """

    where: str
    fields: dict[str, Any]


class TaskFileError(ValueError):
    """A task file is unreadable or ambiguous. The message says where, why and what to do."""


class ReadError(Exception):
    """A reader's error, which `TaskFile` turns into a `TaskFileError` that names the file."""

    def __init__(self, message: str, where: int | str | None = None) -> None:
        super().__init__(message)
        self.where = f"line {where}" if isinstance(where, int) else where


def excerpt(text: str, limit: int = 50) -> str:
    """Quote the start of `text` for an error message."""
    text = text.strip()
    return repr(text if len(text) <= limit else f"{text[:limit]}...")
