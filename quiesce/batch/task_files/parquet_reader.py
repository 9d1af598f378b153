"""Read tasks from Parquet and Arrow files. Importing this module needs the `parquet` extra."""

from __future__ import annotations

import base64
import contextlib
import json
import math
import uuid
from collections.abc import Callable, Collection, Iterator
from datetime import date, datetime, timedelta
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import types

from quiesce.batch.task_files.column_types import check_columns_exist
from quiesce.batch.task_files.task import ReadError, Task

_BATCH_ROWS = 512
_FEATHER_MAGIC = b"ARROW1"
_EPOCH = datetime(1970, 1, 1)
_FRACTION_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}


def read_columns(path: Path, format_name: str, typed: Collection[str]) -> Iterator[Task]:
    """Yield one task for each row, with its values in their JSON form.

    `format_name` is "parquet" or "arrow". `typed` names the columns given to --column-type, which
    must exist.
    """
    row = 0
    open_batches = _open_parquet if format_name == "parquet" else _open_arrow
    try:
        with pa.OSFile(bytes(path)) as source, open_batches(source) as (names, batches):
            if len(set(names)) != len(names):
                repeated = max(names, key=names.count)
                raise ReadError(f"The column name {repeated!r} appears twice. Rename one.")
            check_columns_exist(typed, names)
            for batch in batches:
                for values in _rows(batch, row + 1):
                    row += 1
                    yield Task(f"row {row}", dict(zip(names, values, strict=True)))
    except (pa.ArrowException, OSError) as error:
        raise ReadError(
            f"The file is not valid {format_name.title()} ({str(error).strip()}). Copy or write it "
            "again.",
            f"row {row + 1}" if row else None,
        ) from error


@contextlib.contextmanager
def _open_parquet(source: Any) -> Iterator[tuple[list[str], Iterator[Any]]]:
    # With these arguments pyarrow reads a page at a time, and not a whole row group.
    with pq.ParquetFile(source, buffer_size=1 << 16, pre_buffer=False) as file:
        yield file.schema_arrow.names, file.iter_batches(_BATCH_ROWS, use_threads=False)


@contextlib.contextmanager
def _open_arrow(source: Any) -> Iterator[tuple[list[str], Iterator[Any]]]:
    """Open a Feather file, or a stream of batches such as `save_to_disk` writes."""
    start = source.read(len(_FEATHER_MAGIC))
    source.seek(0)
    if start == _FEATHER_MAGIC:
        with pa.ipc.open_file(source) as file:
            yield file.schema.names, map(file.get_batch, range(file.num_record_batches))
    else:
        with pa.ipc.open_stream(source) as stream:
            yield stream.schema.names, iter(stream)


def _rows(batch: Any, first_row: int) -> Iterator[tuple[Any, ...]]:
    """Yield each row of an Arrow batch as JSON values. `first_row` is for error messages."""
    columns = []
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        try:
            columns.append(_to_json(column))
        except (ValueError, OverflowError) as error:
            if len(batch) == 1:
                raise ReadError(
                    f"Column {name!r} has no JSON form ({error}). Correct or drop the column.",
                    f"row {first_row}",
                ) from error
            # Convert the rows one by one, to name the row at fault and yield those before it.
            for index in range(len(batch)):
                yield from _rows(batch.take([index]), first_row + index)
            return
    yield from zip(*columns, strict=True)


def _to_json(array: Any) -> list[Any]:
    """Convert an Arrow array to a list of JSON values."""
    kind = array.type
    if isinstance(kind, pa.BaseExtensionType):
        if kind.extension_name == "arrow.uuid":
            return _map(lambda value: str(uuid.UUID(bytes=value)), array.storage)
        if kind.extension_name == "arrow.bool8":
            return _map(bool, array.storage)
        return _to_json(array.storage)
    if types.is_dictionary(kind):
        return _to_json(array.dictionary_decode())
    if types.is_nested(kind):
        present = array.is_valid().to_pylist()
        values = _nested_to_json(array)
        return [value if valid else None for value, valid in zip(values, present, strict=True)]
    if types.is_floating(kind):
        return _map(_float_to_json, array.cast(pa.float64()) if types.is_float16(kind) else array)
    if types.is_decimal(kind):
        return _map(lambda value: format(value, "f"), array)
    if types.is_temporal(kind):
        return _temporal_to_json(array)
    if "binary" in str(kind):
        return _map(lambda value: base64.b64encode(value).decode(), array)
    return list(array.to_pylist())


def _nested_to_json(array: Any) -> list[Any]:
    """Convert an Arrow array of structs, maps or lists to a list of JSON values."""
    kind = array.type
    if types.is_struct(kind):
        names = [field.name for field in kind]
        children = [_to_json(child) for child in array.flatten()]
        return [_object(names, values) for values in zip(*children, strict=True)]
    if types.is_map(kind):
        keys = [key if isinstance(key, str) else json.dumps(key) for key in _to_json(array.keys)]
        items = _to_json(array.items)
        bounds = pairwise(array.offsets.to_pylist())
        return [_object(keys[start:end], items[start:end]) for start, end in bounds]
    elements = iter(_to_json(array.flatten()))
    return [list(islice(elements, length or 0)) for length in array.value_lengths().to_pylist()]


def _object(keys: list[str], values: Collection[Any]) -> dict[str, Any]:
    """Build a dict from keys and values. Raises ValueError for a repeated key."""
    members = dict(zip(keys, values, strict=True))
    if len(members) != len(keys):
        raise ValueError(f"the key {max(keys, key=keys.count)!r} appears twice")
    return members


def _float_to_json(value: float) -> float | str | None:
    """Return a finite float unchanged, NaN as None, and infinity as a string."""
    if math.isfinite(value):
        return value
    return None if math.isnan(value) else json.dumps(value)


def _temporal_to_json(array: Any) -> list[Any]:
    """Format dates and times as ISO 8601, from raw integers to preserve nanoseconds."""
    kind = array.type
    if types.is_date(kind):
        return _map(date.isoformat, array)
    digits = _FRACTION_DIGITS[kind.unit]

    def to_iso(ticks: int) -> str:
        """Format a count of the column's time units as an ISO 8601 time or duration."""
        is_duration = types.is_duration(kind)
        seconds, rest = divmod(abs(ticks) if is_duration else ticks, 10**digits)
        fraction = f".{rest:0{digits}}".rstrip("0") if rest else ""
        if is_duration:
            return f"{'-' if ticks < 0 else ''}PT{seconds}{fraction}S"
        moment = _EPOCH + timedelta(seconds=seconds)
        if types.is_time(kind):
            return moment.time().isoformat() + fraction
        return moment.isoformat() + fraction + ("Z" if kind.tz else "")

    return _map(to_iso, array.view(pa.int32() if kind.bit_width == 32 else pa.int64()))


def _map(convert: Callable[[Any], Any], array: Any) -> list[Any]:
    """Apply `convert` to each value of an Arrow array, leaving nulls as None."""
    return [None if value is None else convert(value) for value in array.to_pylist()]
