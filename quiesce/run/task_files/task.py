"""What the readers yield and raise."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from attrs import field, frozen

from quiesce.storage.journal.values import readable

# In characters of text, or bytes of a binary format. It is more than an agent server accepts.
MAX_RECORD_SIZE = 100_000_000
# The usual names of the columns that identify a task, and of those that state it.
ID_FIELDS = frozenset(["id", "task_id", "instance_id"])
PROMPT_FIELDS = frozenset(
    [
        "task",
        "prompt",
        "question",
        "problem",
        "problem_statement",
        "instruction",
        "input",
        "text",
        "query",
        "messages",
    ]
)


@frozen
class Task:
    """One task of a task file.

    Attributes:
        where: Where the task starts, such as "line 12" or, in Parquet, "row 7".
        fields: The task's values by name.
        corrected: The fields that release 0.3.0 left out, left empty, or left as JSON text.
        texts: The text of each cell of a workbook that holds anything else.
    """

    where: str
    fields: dict[str, Any]
    corrected: Collection[str] = field(default=(), eq=False)
    texts: Mapping[str, str] = field(factory=dict, eq=False, repr=False)

    def with_texts(self) -> Task:
        """Return the task with the text of each cell of a workbook instead of its value."""
        return Task(self.where, {**self.fields, **self.texts}, self.corrected)

    def as_json(self) -> Task:
        """Return the task with only JSON values, and with the text of each cell of a workbook."""
        return Task(self.where, readable(self.with_texts().fields), self.corrected)


class TaskFileError(ValueError):
    """A task file is unreadable or ambiguous. The message says where, why and what to do."""


class ReadError(Exception):
    """A reader's error, which `TaskFile` turns into a `TaskFileError` that names the file."""

    def __init__(self, message: str, where: int | str | None = None) -> None:
        super().__init__(message)
        self.where = f"line {where}" if isinstance(where, int) else where


class EmptyFile(ReadError):
    """A file has no tasks, which is an error unless other shards have some."""

    def __init__(self) -> None:
        super().__init__("The file has no tasks. Check that it was saved completely.")


class DamagedData(ReadError):
    """A file cannot be decompressed. The place is known only as the last task before it."""


class OversizedRecord(ReadError):
    """A record exceeds `MAX_RECORD_SIZE`."""

    def __init__(self, where: int | str | None, advice: str = "") -> None:
        super().__init__(
            f"A record is larger than {MAX_RECORD_SIZE // 10**6} MB. Put large data in a file of "
            f"its own, and its path in the task. {advice}".rstrip(),
            where,
        )


def excerpt(text: str, limit: int = 50) -> str:
    """Quote the start of `text` for an error message."""
    text = text.strip()
    return repr(text if len(text) <= limit else f"{text[:limit]}...")
