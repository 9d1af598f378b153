"""Converts rows to and from TransferQueue's columns.

A dense batch makes a checkpoint hundreds of times larger than its data, because its rows are views
of one storage and each is pickled with all of it. So lists of numbers are stored as jagged columns,
and scalars and strings as objects. Nothing is stored dense.

When a row is overwritten, TransferQueue merges the new tag into the old one, and keeps columns that
the new row lacks. When rows are read together, it silently casts between their dtypes, and drops
columns that only some of them have. So each tag records the columns of its row (`Shape`), and only
rows of the same shape are written or read together.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import io
import json
from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import cloudpickle
import torch
from attrs import frozen
from tensordict import TensorDict
from tensordict.tensorclass import NonTensorStack

from quiesce.participants.data_plane.encoding import split_row
from quiesce.participants.data_plane.packed import (
    GENERATED,
    MIN_PACKED,
    PACKED_TYPES,
    PROMPT,
    PackedRow,
    pack_row,
)
from quiesce.participants.data_plane.plane import BATCH_ROWS, SCALAR_TYPES, Row, Tag, is_value
from quiesce.participants.data_plane.records import RowRecord, TypedRecord, parse_content
from quiesce.participants.data_plane.tokens import TOKEN_TYPE, PrefixTree, TokenSpans
from quiesce.participants.transfer_queue.cells import MARK, PACKED, PIN, is_packed, tag_names
from quiesce.storage.upgrade import moved

# The kinds of columns that are not tensors. NOTHING is an empty list.
OBJECT, NOTHING = "object", "nothing"
# A cell of kind NOTHING, which is not stored. TransferQueue never returns tuples, so this is
# unambiguous.
EMPTY = ()

# Sorted pairs of column and kind. For example, the kind is "float64" for a list, "float64[20]" for
# a list of lists, and "float64()" for a scalar tensor.
Shape = tuple[tuple[str, str], ...]
PACKED_SHAPE: Shape = ((PACKED, OBJECT),)

# torch can pickle tensors of these types, but cannot unpickle them.
UNREADABLE = frozenset(
    {torch.uint16, torch.uint32, torch.uint64, torch.float8_e4m3fn, torch.float8_e5m2}
)
# Substitutes that can be unpickled, by item size in bytes.
_SAME_SIZE_DTYPE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_PLAIN = ("bool", "int64", "float64")  # the dtypes that need not be recorded for a list
_ARRAY_TYPES = {TOKEN_TYPE: torch.int32, "q": torch.int64, "d": torch.float64}
_TOKEN_COLUMNS = PROMPT, "prompt_lengths", GENERATED, "choice_lengths"
_INT64 = range(-(2**63), 2**63)


@frozen
class RowGroup:
    """Rows that have the same column names and types.

    Attributes:
        fields: A TensorDict with one row per key, or None if no column has content.
    """

    keys: list[str]
    shape: Shape
    fields: TensorDict | None


@frozen
class Stored:
    """A row as TransferQueue holds it, with a tensor or an object in each column.

    Attributes:
        others: The columns that other code wrote, which the row's tag does not list.
    """

    cells: dict[str, Any]
    others: frozenset[str] = frozenset()


def tag_of(shape: Shape, tag: Tag) -> dict[str, Any]:
    """Return the tag to store with a row: the caller's, plus the row's column names and types.

    The added entry also marks the row as completely written.
    """
    return {**tag, MARK: _encode_mark(shape, tuple(tag))}


def read_tag(stored: Mapping[str, Any]) -> tuple[dict[str, Any], Shape | None]:
    """Split a stored tag into the caller's entries and the row's column names and types.

    The latter are None if code other than quiesce wrote the row.
    """
    ours = stored.get(MARK)
    if ours is None:
        return {name: value for name, value in stored.items() if name != PIN}, None
    if is_packed(stored):
        return {name: stored[name] for name in tag_names(stored)}, PACKED_SHAPE
    names, shape = _decode_mark(ours)
    return {name: stored[name] for name in names}, shape


# The mark is a string instead of a dict for speed. TransferQueue copies tags several times in each
# put, and lists the tags of all rows at once.
@functools.lru_cache
def _encode_mark(shape: Shape, names: tuple[str, ...]) -> str:
    """Return the JSON marker of a fully written row: its column types and metadata keys `names`."""
    return json.dumps({"columns": dict(shape), "tag": names})


@functools.lru_cache
def _decode_mark(text: str) -> tuple[tuple[str, ...], Shape]:
    """Parse the JSON marker of a fully written row into its metadata keys and column types."""
    mark = json.loads(text)
    return tuple(mark["tag"]), tuple(sorted(mark["columns"].items()))


def pack(rows: Mapping[str, Row], kinds: dict[str, str]) -> list[RowGroup]:
    """Convert rows to TensorDict batches, each of rows with the same column names and types.

    A batch has at most `BATCH_ROWS` rows.

    Args:
        rows: The rows by key.
        kinds: The dtype of each column in the partition so far. New columns are added to it.

    Raises:
        ValueError: A column has a different dtype than in earlier rows.
    """
    new_kinds = dict(kinds)
    cells = {
        key: {name: _cell(key, name, value, new_kinds) for name, value in row.items()}
        for key, row in rows.items()
    }
    kinds.update(new_kinds)
    return grouped(cells)


def normalized(rows: Mapping[str, PackedRow], kinds: dict[str, str]) -> dict[str, PackedRow]:
    """Return the rows with the values that TransferQueue's tensor columns would give back.

    `kinds` has each column's dtype so far, and new columns are added to it. A value of another
    dtype raises ValueError.
    """
    new_kinds = dict(kinds)
    result: dict[str, PackedRow] = {
        key: {name: _normalized(key, name, row[name], new_kinds) for name in sorted(row)}
        for key, row in rows.items()
    }
    kinds.update(new_kinds)
    return result


def expanded(key: str, row: PackedRow) -> Stored:
    """Convert a row's compact arrays to the tensors that ordinary TransferQueue columns hold."""
    return Stored({name: _cell(key, name, value, {}) for name, value in row.items()})


def digest(tag: Tag, row: Stored) -> bytes:
    """Return a checksum that differs whenever the saved row would."""
    checksum, rest = hashlib.sha256(), dict[str, Any]()
    for name, cell in sorted(row.cells.items()):
        if isinstance(cell, torch.Tensor) and _saved_kind(cell) is not None:
            checksum.update(cell.contiguous().flatten().view(torch.uint8).numpy().data)
            rest[name] = _dtype(cell), list(cell.shape)
        else:
            rest[name] = [cell.clone() if isinstance(cell, torch.Tensor) else cell]
    pickled = io.BytesIO()
    pickler = _Pickler(pickled)
    pickler.dump([dict(tag), sorted(row.others), rest])
    checksum.update(pickled.getvalue())
    return checksum.digest()


def grouped(rows: Mapping[str, Mapping[str, Any]]) -> list[RowGroup]:
    """Stack rows into batches of at most `BATCH_ROWS`, each with equal column names and types."""
    groups: dict[tuple[Shape, int], dict[str, Mapping[str, Any]]] = {}
    for number, (key, cells) in enumerate(rows.items()):
        shape = tuple(sorted((name, _kind(cell)) for name, cell in cells.items()))
        groups.setdefault((shape, number // BATCH_ROWS), {})[key] = cells
    return [
        RowGroup(list(group), shape, _fields(group, shape)) for (shape, _), group in groups.items()
    ]


def pack_batch(keys: Sequence[str], batch: TensorDict, kinds: dict[str, str]) -> list[RowGroup]:
    """Regroup a TensorDict with one row per key into batches whose tensor columns are jagged.

    `kinds` has each column's dtype so far, and new columns are added to it.
    """
    if batch.batch_size[:1] != (len(keys),):
        raise ValueError(
            f"{len(keys)} keys for a batch of size {tuple(batch.batch_size)}. Pass one key for "
            "each row."
        )
    columns = {str(name): cells_of(batch.get(name)) for name in batch.keys()}  # noqa: SIM118
    return pack(
        {key: {name: cells[i] for name, cells in columns.items()} for i, key in enumerate(keys)},
        kinds,
    )


def unpack(batch: TensorDict, shape: Shape | None) -> list[dict[str, Any]]:
    """Return the rows of a batch as plain data."""
    kinds = dict(shape) if shape is not None else dict.fromkeys(map(str, batch.keys()), OBJECT)
    columns = {name: _plain(batch.get(name)) for name, kind in kinds.items() if kind != NOTHING}
    return [
        {name: [] if kind == NOTHING else columns[name][i] for name, kind in kinds.items()}
        for i in range(len(batch))
    ]


def stored_columns(shape: Shape) -> list[str]:
    """Return the names of a row's columns that TransferQueue stores, which excludes empty lists."""
    return [name for name, kind in shape if kind != NOTHING]


def cells_of(column: Any) -> list[Any]:
    """Split a column of a batch into one cell per row."""
    cells: Iterable[Any] = column.unbind() if isinstance(column, torch.Tensor) else column.tolist()
    return list(cells)


def to_record(key: str, tag: Tag, row: Stored | PackedRow, tree: PrefixTree) -> RowRecord:
    """Convert a row to the record that is saved.

    A row stored as separate TransferQueue columns becomes a `TypedRecord`, which keeps their types
    for the restore. `tree` deduplicates the token prefixes that rows have in common.
    """
    if not isinstance(row, Stored):
        if _is_json(dict(tag)):
            return RowRecord.of(key, tag, row)
        row = expanded(key, row)
    values, kinds, objects = dict[str, Any](), dict[str, str](), dict[str, Any]()
    for name, cell in row.cells.items():
        if (kind := _saved_kind(cell)) is None:
            # Clone a tensor, or its whole batch would be pickled with it.
            objects[name] = cell.clone() if isinstance(cell, torch.Tensor) else cell
            continue
        values[name] = _numbers(cell) if isinstance(cell, torch.Tensor) else cell
        if kind:
            kinds[name] = kind
    object_tag = {name: value for name, value in tag.items() if not _is_json({name: value})}
    plain_tag = {name: value for name, value in tag.items() if name not in object_tag}
    tokens = pack_row({name: values[name] for name in _TOKEN_COLUMNS if name in values}, tree)
    plain, packed = split_row(values | tokens)
    texts = key, json.dumps(plain_tag), json.dumps(plain)
    pickled = io.BytesIO()
    if objects or object_tag:
        _Pickler(pickled).dump((object_tag, objects))
    text = base64.b64encode(pickled.getvalue()).decode()
    return TypedRecord(*texts, kinds, sorted(row.others), text, packed=packed)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle is untyped.
    """Pickles tensors of the `UNREADABLE` dtypes as views of another dtype of the same size."""

    def reducer_override(self, value: Any) -> Any:
        """Pickle a tensor whose dtype could not be loaded again as a view of a loadable one."""
        if isinstance(value, torch.Tensor) and value.dtype in UNREADABLE:
            return torch.Tensor.view, (value.view(_SAME_SIZE_DTYPE[value.itemsize]), value.dtype)
        return super().reducer_override(value)


def from_record(record: RowRecord) -> tuple[dict[str, Any], Stored]:
    """Return the tag and row of a record from `to_record`. Raise ValueError if it is invalid.

    This may unpickle data, so verify the record's file first.
    """
    tag, row = parse_content(record)
    if not isinstance(record, TypedRecord):
        return tag, Stored(
            {name: _restored_cell(record.key, name, value) for name, value in row.items()}
        )
    kinds = record.kinds
    cells = {
        name: _restored_cell(record.key, name, value, kinds.get(name))
        for name, value in row.items()
    }
    if record.pickled:
        try:
            object_tag, objects = moved.loads(base64.b64decode(record.pickled))
        except Exception as error:  # A class may be missing here, or raise anything while loading.
            raise ValueError(
                f"row {record.key!r} holds objects that cannot be unpickled ({error!r})"
            ) from error
        tag, cells = tag | object_tag, cells | objects
    return tag, Stored(cells, frozenset(record.others))


def types_of(shape: Shape) -> dict[str, str]:
    """Return the dtype of each tensor column by name, given a row's (name, type) pairs."""
    types = {name: _type(kind) for name, kind in shape}
    return {name: dtype for name, dtype in types.items() if dtype not in (OBJECT, NOTHING)}


def _saved_kind(cell: Any) -> str | None:
    """Return the type label, such as "int32[4]", to save beside a cell's JSON value.

    It is "" if the value alone is enough, and None if the cell has no JSON form.
    """
    if isinstance(cell, torch.Tensor):
        dtype = _dtype(cell)
        if cell.is_complex() or cell.is_nested or cell.layout is not torch.strided:
            return None
        return (
            "" if dtype in _PLAIN and cell.dim() and cell.numel() else f"{dtype}{list(cell.shape)}"
        )
    if type(cell) in (int, float, bool, str) or cell is EMPTY:
        return ""
    return OBJECT if _is_json(cell) else None


def _is_json(value: Any) -> bool:
    """Return whether a round trip through JSON preserves the value and its types."""
    if type(value) is dict:
        return all(type(key) is str for key in value) and all(map(_is_json, value.values()))
    if type(value) is list:
        return all(map(_is_json, value))
    return value is None or type(value) in (int, float, bool, str)


def _restored_cell(key: str, name: str, value: Any, kind: str | None = None) -> Any:
    """Rebuild a column's tensor or object from its saved value and type, such as "int32[4]".

    `key` and `name` identify the row and column in error messages.
    """
    is_array = type(value) in PACKED_TYPES
    if kind == OBJECT:
        return value.tolist() if is_array else value
    if kind:
        dtype, _, shape = kind.partition("[")
        numbers = _tensor(key, name, value, None) if is_array else value
        return torch.as_tensor(numbers, dtype=getattr(torch, dtype)).reshape(
            json.loads(f"[{shape}")
        )
    if is_array:
        return _cell(key, name, value, {})
    if not isinstance(value, list) or not is_value(value):
        return value
    return _tensor(key, name, value, None) if value else EMPTY


def _cell(key: str, name: str, value: Any, kinds: dict[str, str]) -> Any:
    """Convert a row's value to what TransferQueue stores, which is a tensor for a number list.

    `kinds` has each column's dtype so far. A value of another dtype raises ValueError.
    """
    if type(value) in PACKED_TYPES or (isinstance(value, list | tuple) and is_value(value)):
        value = _tensor(key, name, value, kinds.get(name)) if value else EMPTY
    if value is EMPTY or value is None:  # These have no type to check.
        return value
    dtype = _type(_kind(value))
    if kinds.setdefault(name, dtype) != dtype:
        raise ValueError(
            f"row {key!r}, column {name!r}: the type is {dtype}, but earlier rows have "
            f"{kinds[name]}. TransferQueue allows one type per column, so use another column name"
        )
    return value


def _normalized(key: str, name: str, value: Any, kinds: dict[str, str]) -> Any:
    """Return the value of row `key`, column `name`, as TransferQueue would give it back.

    `kinds` has each column's dtype so far. A value of another dtype raises ValueError.
    """
    if (kind := _obvious_type(value)) == NOTHING:
        return []
    if kind is None or kinds.setdefault(name, kind) != kind:
        cell = _cell(key, name, value, kinds)
        return cell.tolist() if isinstance(cell, torch.Tensor) else cell
    return list(value) if type(value) in (list, tuple) else value


def _obvious_type(value: Any) -> str | None:
    """Return the type of the value's column, or None if torch might change or refuse the value."""
    kind = type(value)
    if kind in SCALAR_TYPES:
        return OBJECT
    if not value:
        return NOTHING
    if kind is TokenSpans:
        return "int64"
    if kind is array:
        return {TOKEN_TYPE: "int64", "q": "int64", "d": "float64"}.get(value.typecode)
    items = set(map(type, value))
    if items == {int} and min(value) in _INT64 and max(value) in _INT64:
        return "int64"
    return "float64" if items == {float} else None


def _numbers(cell: torch.Tensor) -> Any:
    """Convert a tensor to a compact `array` if it is 1-D and large enough, or else to lists.

    An array needs at least `MIN_PACKED` items, of a dtype other than bool or `UNREADABLE`.
    """
    if cell.dim() != 1 or len(cell) < MIN_PACKED or cell.dtype in (torch.bool, *UNREADABLE):
        return cell.tolist()
    code = "d" if cell.is_floating_point() else TOKEN_TYPE
    if cell.dtype is torch.int64 and not torch.equal(cell, cell.int().long()):
        code = "q"
    return array(code, cell.detach().to(_ARRAY_TYPES[code]).numpy().tobytes())


def _type(kind: str) -> str:
    """Reduce a type label such as "int32[4]" to the dtype that a column's rows must share.

    A scalar tensor counts as an object.
    """
    return OBJECT if kind.endswith("()") else kind.partition("[")[0]


def _kind(cell: Any) -> str:
    """Describe a cell's type: a tensor's dtype and inner dimensions, `OBJECT` or `NOTHING`."""
    if not isinstance(cell, torch.Tensor):
        return NOTHING if cell is EMPTY else OBJECT
    if not cell.dim():
        return f"{_dtype(cell)}()"
    return f"{_dtype(cell)}{list(cell.shape[1:])}" if cell.dim() > 1 else _dtype(cell)


def _dtype(tensor: torch.Tensor) -> str:
    """Return the name of the tensor's dtype, such as "int64"."""
    return str(tensor.dtype).removeprefix("torch.")


def _tensor(key: str, name: str, value: Any, column_dtype: str | None) -> torch.Tensor:
    """Convert numbers to a tensor, of float64 if any is a float or `column_dtype` is float64."""
    if type(value) is TokenSpans:
        value = value.toarray()
    if type(value) is array and value and value.typecode in _ARRAY_TYPES:
        is_float = value.typecode == "d" or column_dtype == "float64"
        numbers = torch.frombuffer(value, dtype=_ARRAY_TYPES[value.typecode])
        return numbers.to(torch.float64 if is_float else torch.int64, copy=True)
    try:
        tensor = torch.tensor(value)
    except (ValueError, TypeError, RuntimeError, OverflowError) as error:
        raise ValueError(f"row {key!r}, column {name!r}: {error}") from None
    if tensor.is_floating_point() or column_dtype == "float64":
        return torch.tensor(value, dtype=torch.float64)  # the precision of a Python float
    return tensor


def _fields(group: Mapping[str, Mapping[str, Any]], shape: Shape) -> TensorDict | None:
    """Stack the rows into a TensorDict, or return None if all of their columns are empty."""
    fields: dict[str, Any] = {}
    for name in stored_columns(shape):
        cells = [row[name] for row in group.values()]
        if isinstance(cells[0], torch.Tensor) and cells[0].dim():
            fields[name] = torch.nested.as_nested_tensor(cells, layout=torch.jagged)
        else:
            fields[name] = NonTensorStack(*cells)
    return TensorDict(fields, batch_size=len(group)) if fields else None


def _plain(column: Any) -> list[Any]:
    """Return a batch's column as one value per row, with tensors converted to lists."""
    return [cell.tolist() if isinstance(cell, torch.Tensor) else cell for cell in cells_of(column)]
