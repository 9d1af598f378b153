"""The command-line flags that describe a task file."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from quiesce.batch.task_files.column_types import COLUMN_TYPES
from quiesce.batch.task_files.task_file import FORMATS, TaskFile

_CHARACTERS = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "pipe": "|", "point": "."}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that `from_arguments` reads. Their destinations start with `task_file_`."""
    group = parser.add_argument_group("task file")

    def add(name: str, metavar: str, description: str, **options: Any) -> None:
        """Add the flag `--name`, stored as `task_file_<name>`."""
        destination = f"task_file_{name.replace('-', '_')}"
        group.add_argument(
            f"--{name}", dest=destination, metavar=metavar, help=description, **options
        )

    add("format", "FORMAT", f"{', '.join(FORMATS)} (default: detected)", choices=FORMATS)
    add("encoding", "NAME", "encoding of the text, such as cp1252 (default: UTF-8)")
    add("delimiter", "CHARACTER", "what separates cells, such as ';' or tab", type=_character)
    add(
        "column-type",
        "NAME=TYPE",
        f"convert a column to {', '.join(COLUMN_TYPES)}; repeatable (default in CSV: text)",
        type=_parse_column_type,
        action="append",
    )
    add("decimal", "MARK", "decimal mark of number columns: point or comma", type=_character)
    add("header-line", "NUMBER", "line with the column names, counted from 1", type=int)
    add(
        "columns", "NAME,NAME", "column names of a table without a header", type=_split_column_names
    )
    add("tasks-key", "KEY", "key of the JSON object under which the tasks are listed")
    group.add_argument(
        "--no-quotes",
        dest="task_file_quotes",
        action="store_false",
        help="treat double quotes in a table as ordinary text",
    )


def from_arguments(path: str | Path, namespace: argparse.Namespace) -> TaskFile:
    """Describe the file at `path` with the flags of `add_arguments`. The file is not opened.

    Raises:
        TaskFileError: A flag has an invalid value.
    """
    return TaskFile(
        Path(path),
        format=namespace.task_file_format,
        delimiter=namespace.task_file_delimiter,
        encoding=namespace.task_file_encoding,
        column_types=dict(namespace.task_file_column_type or ()),
        header_line=namespace.task_file_header_line,
        columns=namespace.task_file_columns,
        quotes=namespace.task_file_quotes,
        decimal=namespace.task_file_decimal,
        tasks_key=namespace.task_file_tasks_key,
    )


def _character(value: str) -> str:
    """Convert a name such as "tab" to its character, and return other text unchanged."""
    return _CHARACTERS.get(value.lower(), value)


def _split_column_names(value: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in value.split(","))


def _parse_column_type(value: str) -> tuple[str, str]:
    name, _, type_name = value.rpartition("=")
    if not name or type_name not in COLUMN_TYPES:
        raise argparse.ArgumentTypeError(
            f"write NAME=TYPE with one of the types {', '.join(COLUMN_TYPES)}, not {value!r}"
        )
    return name, type_name
