"""Read tasks from Parquet and Arrow files. Importing this module needs the `parquet` extra."""

from __future__ import annotations

import contextlib
import re
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import types

from quiesce.run.task_files.column_types import check_columns_exist
from quiesce.run.task_files.json_reader import parse_json
from quiesce.run.task_files.task import MAX_RECORD_SIZE, OversizedRecord, ReadError, Task

_BATCH_ROWS = 512
_BATCH_BYTES = 1 << 24
_FEATHER_MAGIC = b"ARROW1"
_JSON = "arrow.json"


def _parse_json_cell(text: str) -> Any:
    try:
        return parse_json(text)
    except ValueError:
        # `datasets` stores a text without quotes if its own lax parser accepts it, as with 007.
        if re.fullmatch(r"[-+.eE\d\s]+", text):
            return text
        raise


_EXTENSIONS: dict[str, Callable[[Any], Any]] = {
    _JSON: _parse_json_cell,
    "arrow.uuid": lambda value: uuid.UUID(bytes=value),
    "arrow.bool8": bool,
}
# The stored values of these extension types need no decoding.
_PLAIN_EXTENSIONS = re.compile(
    r"arrow\.\w+_shape_tensor|pandas\.interval|datasets\..*Array\dDExtensionType"
    r"|ray\.data\.arrow_tensor(_v2)?|geoarrow\.\w+"
)


def read_columns(path: Path, format_name: str, typed: Mapping[str, str]) -> Iterator[Task]:
    """Yield one task for each row, with its values as pyarrow gives them.

    `format_name` is "parquet" or "arrow". `typed` has the types of --column-type, whose columns
    must exist.
    """
    row = 0
    open_batches = _open_parquet if format_name == "parquet" else _open_arrow
    try:
        with pa.OSFile(bytes(path)) as source, open_batches(source) as (schema, batches):
            names = schema.names
            if len(set(names)) != len(names):
                repeated = max(names, key=names.count)
                raise ReadError(f"The column name {repeated!r} appears twice. Rename one.")
            index = _pandas_index(schema, path, format_name)
            if names:
                check_columns_exist(typed, [*names, *index])
            fields = [_checked(field, typed.get(field.name)) for field in schema]
            corrected = {*index, *(field.name for field in fields if _JSON in _extensions(field))}
            for batch in batches:
                for values in _rows(batch, fields, row + 1):
                    task = dict(zip(names, values, strict=True))
                    for name, numbers in index.items():
                        task[name] = numbers[row]
                    row += 1
                    yield Task(f"row {row}", task, corrected)
    except MemoryError:  # Arrow's is an ArrowException too.
        raise
    except (pa.ArrowException, OSError) as error:
        raise ReadError(
            f"The file is not valid {format_name.title()} ({str(error).strip()}). Copy or write it "
            "again.",
            f"row {row + 1}" if row else None,
        ) from error


@contextlib.contextmanager
def _open_parquet(source: Any) -> Iterator[tuple[Any, Iterator[Any]]]:
    # With these arguments pyarrow reads a page at a time, and not a whole row group.
    with pq.ParquetFile(source, buffer_size=1 << 16, pre_buffer=False) as file:
        schema = file.schema_arrow
        recognized = sum(_extensions(field).count(_JSON) for field in schema)
        if recognized < sum(column.logical_type.type == "JSON" for column in file.schema):
            raise ReadError("This pyarrow takes the file's JSON columns for text. Upgrade pyarrow.")
        yield schema, _parquet_batches(file)


def _parquet_batches(file: Any) -> Iterator[Any]:
    for number in range(file.num_row_groups):
        group = file.metadata.row_group(number)
        row_bytes = 1 + group.total_byte_size // max(1, group.num_rows)
        if row_bytes > MAX_RECORD_SIZE:
            raise OversizedRecord(f"row group {number + 1}")
        rows = min(_BATCH_ROWS, 1 + _BATCH_BYTES // row_bytes)
        yield from file.iter_batches(rows, [number], use_threads=False)


@contextlib.contextmanager
def _open_arrow(source: Any) -> Iterator[tuple[Any, Iterator[Any]]]:
    """Open a Feather file, or a stream of batches such as `save_to_disk` writes."""
    start = source.read(len(_FEATHER_MAGIC))
    source.seek(0)
    if start == _FEATHER_MAGIC:
        with pa.ipc.open_file(source) as file:
            yield file.schema, map(file.get_batch, range(file.num_record_batches))
    else:
        with pa.ipc.open_stream(source) as stream:
            yield stream.schema, iter(stream)


def pandas_types(path: Path) -> dict[str, type]:
    """Return the types that pandas has recorded, which include those of partition columns."""
    kinds = {"bool": bool, "float": float, "unicode": str, "str": str}
    with pa.OSFile(bytes(path)) as source:
        columns = (pq.read_schema(source).pandas_metadata or {}).get("columns", ())
    return {
        column["name"]: kind
        for column in columns
        for prefix, kind in kinds.items()
        if any(str(column.get(key)).startswith(prefix) for key in ("pandas_type", "numpy_type"))
    }


def _pandas_index(schema: Any, path: Path, format_name: str) -> dict[str, range]:
    """Return a named index of evenly spaced numbers, which pandas stores without a column."""
    match (schema.pandas_metadata or {}).get("index_columns"):
        case [{"kind": "range", "name": str(name)} as index] if name not in schema.names:
            numbers = range(index["start"], index["stop"], index["step"])
        case _:
            return {}
    with pa.OSFile(bytes(path)) as source:
        if format_name == "parquet":
            rows = pq.read_metadata(source).num_rows
        else:
            with _open_arrow(source) as (_, batches):
                rows = sum(map(len, batches))
    # A part of a table has the index of the whole, which pandas ignores too.
    return {name: numbers} if len(numbers) == rows else {}


def _extension_of(field: Any) -> str:
    """Return the name of a field's extension type, even of one that pyarrow does not know."""
    unregistered = (field.metadata or {}).get(b"ARROW:extension:name", b"").decode()
    return str(getattr(field.type, "extension_name", unregistered))


def _extensions(field: Any) -> list[str]:
    """Return the extension types of a field and of all fields inside it."""
    kind = getattr(field.type, "storage_type", field.type)
    inner = (name for index in range(kind.num_fields) for name in _extensions(kind.field(index)))
    return list(filter(None, [_extension_of(field), *inner]))


def _checked(field: Any, column_type: str | None) -> Any:
    """Return the field as which a column is decoded. Raises ReadError for an unknown type."""
    if column_type == "json" and _extension_of(field) == _JSON:
        return pa.field(field.name, pa.string())  # The option parses it, and once is enough.
    for name in _extensions(field):
        if not (column_type or name in _EXTENSIONS or _PLAIN_EXTENSIONS.fullmatch(name)):
            raise ReadError(
                f"Column {field.name!r} has the unknown type {name}, whose stored values may "
                "stand for others. Convert or drop the column. To take the stored values, give it "
                "a --column-type."
            )
    return field


def _rows(batch: Any, fields: list[Any], first_row: int) -> Iterator[tuple[Any, ...]]:
    """Yield each row of an Arrow batch. `first_row` is for error messages."""
    if batch.get_total_buffer_size() > MAX_RECORD_SIZE:
        # A slice of a dictionary or a view would count the values of all rows.
        sized = [c for c in batch.columns if not re.search(r"dictionary<|_view\b", str(c.type))]
        for index in range(len(batch)):
            if sum(column.slice(index, 1).nbytes for column in sized) > MAX_RECORD_SIZE:
                raise OversizedRecord(f"row {first_row + index}")
    columns = []
    for field, column in zip(fields, batch.columns, strict=True):
        try:
            columns.append(_values(column, field))
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            if len(batch) == 1:
                raise ReadError(
                    f"Column {field.name!r} cannot be read ({error}). Correct or drop it.",
                    f"row {first_row}",
                ) from error
            # Convert the rows one by one, to name the row at fault and yield those before it.
            for index in range(len(batch)):
                yield from _rows(batch.slice(index, 1), fields, first_row + index)
            return
    yield from zip(*columns, strict=True)


def _values(array: Any, field: Any) -> list[Any]:
    """Convert an Arrow array, whose field in the schema is `field`, to a list of values."""
    array = getattr(array, "storage", array)
    kind = array.type
    if decode := _EXTENSIONS.get(_extension_of(field)):
        return _map(decode, array)
    if types.is_dictionary(kind):
        return _values(array.dictionary_decode(), field.with_type(kind.value_type))
    if types.is_union(kind) or types.is_interval(kind) or types.is_run_end_encoded(kind):
        raise ValueError(f"its type is {kind}")
    if types.is_nested(kind):
        present = array.is_valid().to_pylist()
        values = _nested_values(array)
        return [value if valid else None for value, valid in zip(values, present, strict=True)]
    if types.is_temporal(kind):
        return _times_of(array)
    return list((array.cast(pa.float64()) if types.is_float16(kind) else array).to_pylist())


def _nested_values(array: Any) -> list[Any]:
    """Convert an Arrow array of structs, maps or lists to a list of Python's values."""
    kind = array.type
    if types.is_struct(kind):
        names = [field.name for field in kind]
        children = list(map(_values, array.flatten(), kind))
        rows = zip(*children, strict=True) if children else [()] * len(array)
        return [_object(names, values) for values in rows]
    if types.is_map(kind):
        offsets = array.offsets.to_pylist()
        used = slice(offsets[0], offsets[-1])
        keys = _values(array.keys[used], kind.key_field)
        items = _values(array.items[used], kind.item_field)
        bounds = pairwise(offset - used.start for offset in offsets)
        return [_object(keys[start:end], items[start:end]) for start, end in bounds]
    elements = iter(_values(array.flatten(), kind.value_field))
    return [list(islice(elements, length or 0)) for length in array.value_lengths().to_pylist()]


def _object(keys: list[Any], values: Collection[Any]) -> dict[Any, Any]:
    """Build a dict from keys and values. Raises ValueError for a repeated key."""
    members = dict(zip(keys, values, strict=True))
    if len(members) != len(keys):
        raise ValueError(f"the key {max(keys, key=keys.count)!r} appears twice")
    return members


def _times_of(array: Any) -> list[Any]:
    """Return dates, times or durations. Only pandas has types that hold nanoseconds."""
    try:
        return list(array.to_pylist())
    except ValueError as error:
        raise ValueError("install pandas for its nanoseconds") from error


def _map(convert: Callable[[Any], Any], array: Any) -> list[Any]:
    """Apply `convert` to each value of an Arrow array, leaving nulls as None."""
    return [None if value is None else convert(value) for value in array.to_pylist()]
