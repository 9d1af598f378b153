"""A task file: its options, their command-line flags, and the choice of a reader."""

from __future__ import annotations

import argparse
import io
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, TextIO

from attrs import evolve, field, frozen

from quiesce.run.task_files import shards
from quiesce.run.task_files.column_types import COLUMN_TYPES, apply_column_types
from quiesce.run.task_files.csv_reader import TableOptions, read_table
from quiesce.run.task_files.json_reader import read_json
from quiesce.run.task_files.task import (
    DamagedData,
    EmptyFile,
    ReadError,
    Task,
    TaskFileError,
    excerpt,
)
from quiesce.run.task_files.text import (
    BINARY_FORMATS,
    checked_lines,
    open_binary,
    open_text,
    peek,
    plain_name,
    refuse_nul,
    reject_mixed_encodings,
)
from quiesce.util.importing import install_command

FORMATS = ("jsonl", "json", "csv", "tsv", "parquet", "arrow", "xlsx")
_EXTENSIONS = {
    **{f".{name}": name for name in FORMATS},
    ".ndjson": "jsonl",
    ".jsonlines": "jsonl",
    ".tab": "tsv",
}
# For each binary format: its name in messages, the library that reads it, and the extra to install.
_LIBRARIES = {
    "parquet": ("Parquet", "pyarrow", "parquet"),
    "arrow": ("Arrow", "pyarrow", "parquet"),
    "xlsx": ("Excel", "openpyxl", "excel"),
}
_JSON_START = re.compile(r"""\{\s*(["'}]|$)|\[\s*([{"'\[\]]|$)""")
_TABLE_START = re.compile(
    r"""(?ix) "?sep=.
    | ,? ("[^"]*"|[\w.-]+) ([,;] [ ]? "[^"]*" | [,;][\w.-]+)+ [,;]* $
    | [^\t]+ \t+ \S
    """
)

_CHARACTERS = {"tab": "\t", "\\t": "\t", "comma": ",", "semicolon": ";", "pipe": "|", "point": "."}


@frozen
class TaskFile:
    """The tasks of a file, of its shards, or of a Harbor folder, as a stream.

    Each iteration opens the file again, so iterators are independent and may run in different
    threads. An error is raised when its line is reached: iterate once to validate a whole file.

    Attributes:
        path: A file, a folder or a glob. Text formats may be compressed.
        format: One of `FORMATS`. By default it is detected.
        delimiter: The character between the cells of a table. By default the header decides.
        encoding: The encoding of a file without a byte order mark. The default is UTF-8.
        column_types: "text", "int", "float", "bool" or "json" for each column to convert.
        header_line: The line with the column names, counted from 1. Lines above it are skipped.
        columns: The column names of a table without a header. With `header_line`, they replace
            the names on that line.
        quotes: Whether double quotes enclose the cells of a table. If not, they are plain text.
        notes_are_tasks: Whether to read the rows of a table that look like notes or headings.
        decimal: The decimal mark, "." or ",", of text that is converted to a number.
        tasks_key: The key of the top-level JSON object under which the tasks are listed.
        more_paths: Further shards, as from a glob that the shell has expanded.
        split: Which of a folder's data sets to read.
        sheet: Which of a workbook's sheets to read.
        cells_as_text: Whether a workbook's cells give their texts, as a command line needs them.
        skip_unsupported: Whether to leave out the Harbor tasks that cannot be played.
        skipped: Why each of those was left out, by its name. The first iteration fills it.
        review: Returns a Harbor task as it should be played, or a `RefusedTask`.

    Raises:
        TaskFileError: An option is invalid or, while iterating, the file is missing, empty,
            malformed or ambiguous.
    """

    path: Path = field(converter=Path)
    format: str | None = None
    delimiter: str | None = None
    encoding: str | None = None
    column_types: Mapping[str, str] = field(factory=dict, hash=False)
    header_line: int | None = field(default=None, kw_only=True)
    columns: Sequence[str] | None = field(default=None, kw_only=True, hash=False)
    quotes: bool = field(default=True, kw_only=True)
    notes_are_tasks: bool = field(default=False, kw_only=True)
    decimal: str | None = field(default=None, kw_only=True)
    tasks_key: str | None = field(default=None, kw_only=True)
    more_paths: tuple[Path, ...] = field(default=(), kw_only=True)
    split: str | None = field(default=None, kw_only=True)
    sheet: str | None = field(default=None, kw_only=True)
    cells_as_text: bool = field(default=False, kw_only=True)
    skip_unsupported: bool = field(default=False, kw_only=True)
    review: Callable[[dict[str, Any]], Any] | None = field(default=None, kw_only=True, eq=False)
    skipped: dict[str, str] = field(factory=dict, init=False, eq=False)
    _known_shards: set[Path] = field(factory=set, init=False, eq=False, repr=False)
    _first_read: threading.Lock = field(factory=threading.Lock, init=False, eq=False, repr=False)

    def __attrs_post_init__(self) -> None:
        if problem := self._invalid_option():
            raise _error(self.path, problem)

    @property
    def is_harbor(self) -> bool:
        """Whether `path` is a folder of Harbor tasks. Raises TaskFileError."""
        if self.more_paths or not self.path.is_dir():
            return False
        from quiesce.sandboxes.terminal.harbor_tasks import has_tasks  # slow to import

        with _explaining(self.path):
            return has_tasks(self.path)

    def files(self) -> list[Path]:
        """Return what is read, in order: files, or one Harbor folder. Raises TaskFileError."""
        if self.is_harbor:
            return [self.path]
        with _explaining(self.path):
            if self.path.is_dir() and not self.more_paths:
                return shards.in_folder(self.path, _EXTENSIONS, self.split)
            if self.split is not None:
                raise ReadError("--split chooses among the files of a folder. Leave it out.")
            return shards.in_order([*shards.matching(self.path), *self.more_paths])

    def __iter__(self) -> Iterator[Task]:
        """Read the files from the start, and yield their tasks. Raises TaskFileError."""
        task = None
        files = self.files()
        partitions = dict(zip(files, shards.partition_fields(self.path, files), strict=True))
        is_one_of_many = shards.may_be_single_tasks(files)

        def read_file(path: Path) -> Iterator[Task]:
            return self._read(path, partitions[path], is_one_of_many=is_one_of_many)

        if self.path.is_dir() and not self.more_paths and not self._known_shards.issuperset(files):
            with _explaining(self.path):
                shards.check_one_data_set(self.path, files, read_file)
            self._known_shards.update(files)
        for path in files:
            suffix = "" if path == self.path else f" of {path}"
            for task in read_file(path):
                read = task.with_texts() if self.cells_as_text and task.texts else task
                yield evolve(read, where=task.where + suffix) if suffix else read
        if task is None:
            raise _error(self.path, str(EmptyFile()))

    def _read(
        self, path: Path, partition: Mapping[str, Any], *, is_one_of_many: bool
    ) -> Iterator[Task]:
        task = None
        typed = {name: kind for name, kind in self.column_types.items() if name not in partition}
        with _explaining(path):
            try:
                with ExitStack() as stack:
                    tasks = self._open(path, stack, typed, is_one_of_many=is_one_of_many)
                    if partition:
                        tasks = (_in_partition(task, partition) for task in tasks)
                    if self.column_types:
                        tasks = apply_column_types(tasks, self.column_types, self.decimal)
                    for task in tasks:
                        yield task
            except EmptyFile:
                return
            except MemoryError:
                raise ReadError(
                    "A record does not fit in memory. Put large data in a file of its own.",
                    f"after {task.where}" if task else None,
                ) from None
            except DamagedData as error:
                error.where = f"after {task.where}" if task else None
                raise

    def _invalid_option(self) -> str | None:
        """Return the error message for the first invalid option, or None if all are valid."""
        if self.format not in (None, *FORMATS):
            return f"Unknown --format {self.format!r}. Use one of {', '.join(FORMATS)}."
        if self.delimiter is not None and (len(self.delimiter) != 1 or self.delimiter in '"\r\n'):
            return f"Cannot split cells at {self.delimiter!r}. Give --delimiter one character."
        if self.decimal not in (None, ".", ","):
            return f"Unknown --decimal {self.decimal!r}. Use a point or a comma."
        if self.header_line is not None and self.header_line < 1:
            return "--header-line counts from 1. For a file without a header, pass --columns."
        if self.columns is not None and (
            isinstance(self.columns, str)
            or not 0 < len({*self.columns} - {""}) == len(self.columns)
        ):
            return "Give --columns a list of names that are not empty and differ from each other."
        for name, type_name in self.column_types.items():
            if type_name not in COLUMN_TYPES:
                choices = ", ".join(COLUMN_TYPES)
                return f"Unknown --column-type {type_name!r} for {name!r}. Use one of {choices}."
        try:
            "".encode("utf-8" if self.encoding is None else self.encoding)
        except LookupError:
            return f"Unknown --encoding {self.encoding!r}. Use a name such as utf-8 or cp1252."
        return None

    def _open(
        self, path: Path, stack: ExitStack, typed: Mapping[str, str], *, is_one_of_many: bool
    ) -> Iterator[Task]:
        """Open a file on `stack`, detect its format, and return an iterator over its tasks."""
        if path.is_dir():
            if self.more_paths:
                raise ReadError("Give one folder. To choose some of its tasks, pass --only.")
            return self._read_harbor_tasks()
        file = stack.enter_context(open_binary(path))
        start = peek(file)
        detected = (name for name, magic in BINARY_FORMATS.items() if magic.match(start))
        format_name = next(detected, self.format)
        if self.sheet is not None and format_name != "xlsx":
            raise ReadError("The file is not an Excel workbook. Leave out --sheet.")
        if format_name in BINARY_FORMATS:
            if not isinstance(file, io.BufferedReader):
                title = _LIBRARIES[format_name][0]
                raise ReadError(f"{title} cannot be read from a compressed file. Decompress it.")
            return self._read_binary(path, format_name, typed)
        text = stack.enter_context(open_text(file, self.encoding))
        named = _EXTENSIONS.get(plain_name(path).suffix.lower())
        if named in BINARY_FORMATS and not start:  # Even without rows, it would have a schema.
            raise ReadError("The file has 0 bytes, and so no tasks. Copy it again, or remove it.")
        if self._is_json(text, named):
            text.reconfigure(newline=None)
            tasks = read_json(
                text,
                forced_format=self.format,
                named_jsonl=named == "jsonl",
                tasks_key=self.tasks_key,
                is_one_of_many=is_one_of_many,
            )
        else:
            delimiter = self.delimiter or ("\t" if self.format == "tsv" else None)
            options = evolve(self._table_options(), delimiter=delimiter, named_tsv=named == "tsv")
            tasks = read_table(checked_lines(text), options, typed)
        return reject_mixed_encodings(tasks, text.encoding)

    def _table_options(self) -> TableOptions:
        return TableOptions(None, self.header_line, self.columns, self.quotes, self.notes_are_tasks)

    def _read_harbor_tasks(self) -> Iterator[Task]:
        from quiesce.sandboxes.terminal import harbor_tasks  # slow to import

        skip_option = None if self.skip_unsupported else "--skip-unsupported"
        try:
            found = harbor_tasks.read_tasks(self.path)
            if self.review:
                found = [self.review(task) if isinstance(task, dict) else task for task in found]
            playable = harbor_tasks.playable_tasks(found, skip_option)
        except ValueError as error:
            raise TaskFileError(str(error)) from None
        if self._first_read.acquire(blocking=False):  # It is never released.
            harbor_tasks.warn_about(found)
            refused = (task for task in found if isinstance(task, harbor_tasks.RefusedTask))
            self.skipped.update({task.name: task.reason for task in refused})
        return (Task(f"task {task['name']}", task) for task in playable)

    def _read_binary(
        self, path: Path, format_name: str, typed: Mapping[str, str]
    ) -> Iterator[Task]:
        title, library, extra = _LIBRARIES[format_name]
        if self.format not in (None, format_name):
            raise ReadError(f"The file is {title}. Remove --format {self.format}.")
        try:
            if format_name == "xlsx":
                from quiesce.run.task_files.excel_reader import read_excel

                return read_excel(path, self.sheet, self._table_options(), typed)
            from quiesce.run.task_files.parquet_reader import read_columns
        except ModuleNotFoundError as error:
            raise ReadError(
                f"Reading {title} needs {library}. Install it with: {install_command(extra)}"
            ) from error
        return read_columns(path, format_name, typed)

    def _is_json(self, text: TextIO, named: str | None) -> bool:
        """Return whether the file is JSON rather than a table, from its first non-blank line.

        `named` is the format that the file's extension suggests, if any.
        """
        number, line = _first_line(text)
        if self.format is not None:
            return self.format in ("json", "jsonl")
        if line.startswith("```"):
            raise ReadError("This is a Markdown code fence. Remove both fences.", number)
        if _JSON_START.match(line):
            return True
        if named in ("csv", "tsv") or self.delimiter or self.columns or self.header_line:
            return False
        if _TABLE_START.match(line):
            return False
        if named in ("json", "jsonl") and line.startswith(("{", "[", '"', "//", "/*", "#")):
            return True
        refuse_nul(line, number)
        raise ReadError(
            f"Cannot tell the format from {excerpt(line)}. If this is the header of a table, pass "
            "--format csv. If each line is the text of a task, pass --columns task. "
            "If each line is a JSON string, pass --format jsonl.",
            number,
        )


def _in_partition(task: Task, partition: Mapping[str, Any]) -> Task:
    """Add the fields of a task's folders, except those that the file has too."""
    added = {name: value for name, value in partition.items() if name not in task.fields}
    return evolve(task, fields=task.fields | added, corrected={*task.corrected, *added})


@contextmanager
def _explaining(path: Path) -> Iterator[None]:
    """Turn the errors of reading `path` into a `TaskFileError` that names it."""
    try:
        yield
    except ReadError as error:
        raise _error(path, str(error), error.where) from error.__cause__
    except OSError as error:
        raise _error(
            path, f"Cannot read the file ({error.strerror}). Check its path and permissions."
        ) from error


def _error(path: Path, message: str, where: str | None = None) -> TaskFileError:
    """Build an error whose message starts with the file's path and the position `where`."""
    return TaskFileError(f"{path}{f', {where}' if where else ''}: {message}")


def _first_line(text: TextIO) -> tuple[int, str]:
    """Return the number and the start of the first line that is not blank, and rewind."""
    number = 1
    while line := text.readline(4096):
        if stripped := line.lstrip("\ufeff").strip():
            text.seek(0)
            return number, stripped
        number += line.endswith(("\r", "\n"))
    raise EmptyFile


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
    add("split", "NAME", "which split of a folder to read, such as test")
    add("sheet", "NAME", "which sheet of a workbook to read")
    group.add_argument(
        "--no-quotes",
        dest="task_file_quotes",
        action="store_false",
        help="treat double quotes in a table as ordinary text",
    )
    group.add_argument(
        "--notes-are-tasks",
        dest="task_file_notes_are_tasks",
        action="store_true",
        help="play the rows of a table that look like footnotes or headings",
    )
    group.add_argument(
        "--skip-unsupported",
        dest="task_file_skip_unsupported",
        action="store_true",
        help="leave out the Harbor tasks that cannot be played, and count them in the summary",
    )


def from_arguments(
    path: str | Path, namespace: argparse.Namespace, more_paths: Sequence[str] = ()
) -> TaskFile:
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
        notes_are_tasks=namespace.task_file_notes_are_tasks,
        decimal=namespace.task_file_decimal,
        tasks_key=namespace.task_file_tasks_key,
        more_paths=tuple(map(Path, more_paths)),
        split=namespace.task_file_split,
        sheet=namespace.task_file_sheet,
        skip_unsupported=namespace.task_file_skip_unsupported,
    )


def _character(value: str) -> str:
    """Convert a name such as "tab" to its character, and return other text unchanged."""
    return _CHARACTERS.get(value.lower(), value)


def _split_column_names(value: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in value.split(","))


def _parse_column_type(value: str) -> tuple[str, str]:
    """Split a --column-type argument, NAME=TYPE, into the column's name and its type."""
    name, _, type_name = value.rpartition("=")
    if not name or type_name not in COLUMN_TYPES:
        raise argparse.ArgumentTypeError(
            f"write NAME=TYPE with one of the types {', '.join(COLUMN_TYPES)}, not {value!r}"
        )
    return name, type_name
