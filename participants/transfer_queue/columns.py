"""Rows as TransferQueue wants them, and back.

A dense batch makes a checkpoint hundreds of times larger than its data: its rows are views of one
storage, and each is pickled with all of it. So lists of numbers go in as jagged columns, and
scalars and texts as objects; nothing dense is ever put.

TransferQueue merges the tag of an overwritten row into the old one, keeps columns that the new
row does not have, casts silently when rows of two dtypes are read at once, and drops columns that
only some of the rows read have. So each tag says what its row consists of (`Shape`), and only
rows of one shape are put or read together.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import io
import json
import pickle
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
from quiesce.participants.data_plane.records import Record, TypedRecord, content_of
from quiesce.participants.data_plane.tokens import TOKEN_TYPE, PrefixTree, TokenSpans
from quiesce.participants.transfer_queue.cells import MARK, PACKED, PIN, is_packed, tag_names

OBJECT, NOTHING = "object", "nothing"  # kinds of a column that is no tensor; NOTHING: []
EMPTY = ()  # a cell of kind NOTHING: TransferQueue holds nothing for it, and gives no tuples

# (column, kind), sorted; kind "float64", "float64[20]" for rows of lists, "float64()" for numbers
Shape = tuple[tuple[str, str], ...]
PACKED_SHAPE: Shape = ((PACKED, OBJECT),)

# torch pickles tensors of these types, and cannot read them again.
UNREADABLE = frozenset(
    {torch.uint16, torch.uint32, torch.uint64, torch.float8_e4m3fn, torch.float8_e5m2}
)
_ALIKE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by size in bytes
_PLAIN = ("bool", "int64", "float64")  # what torch makes of a list by itself
_ARRAY_TYPES = {TOKEN_TYPE: torch.int32, "q": torch.int64, "d": torch.float64}
_TOKEN_COLUMNS = PROMPT, "prompt_lengths", GENERATED, "choice_lengths"
_INT64 = range(-(2**63), 2**63)


@frozen
class Group:
    """Rows of one shape. fields: a TensorDict of len(keys) rows; None: no column has content."""

    keys: list[str]
    shape: Shape
    fields: TensorDict | None


@frozen
class Stored:
    """A row as TransferQueue holds it: a tensor or an object in each column.

    others: columns that the row's own tag does not name, since somebody else put them.
    """

    cells: dict[str, Any]
    others: frozenset[str] = frozenset()


def tag_of(shape: Shape, tag: Tag) -> dict[str, Any]:
    """The caller's tag with what the row consists of. It is never empty: the commit mark."""
    return {**tag, MARK: _written(shape, tuple(tag))}


def read_tag(stored: Mapping[str, Any]) -> tuple[dict[str, Any], Shape | None]:
    """The caller's tag, and the shape; None for a row that somebody else put."""
    ours = stored.get(MARK)
    if ours is None:
        return {name: value for name, value in stored.items() if name != PIN}, None
    if is_packed(stored):
        return {name: stored[name] for name in tag_names(stored)}, PACKED_SHAPE
    names, shape = _read(ours)
    return {name: stored[name] for name in names}, shape


# A text, and not the mapping that it says: TransferQueue copies tags several times with each put,
# and lists those of all rows at once.
@functools.lru_cache
def _written(shape: Shape, names: tuple[str, ...]) -> str:
    return json.dumps({"columns": dict(shape), "tag": names})


@functools.lru_cache
def _read(text: str) -> tuple[tuple[str, ...], Shape]:
    said = json.loads(text)
    return tuple(said["tag"]), tuple(sorted(said["columns"].items()))


def pack(rows: Mapping[str, Row], kinds: dict[str, str]) -> list[Group]:
    """Rows in groups of one shape each, at most BATCH_ROWS long.

    kinds: dtype of each column of this partition so far; new columns are entered. Raises
    ValueError for a row whose column is of another dtype than before.
    """
    known = dict(kinds)
    cells = {
        key: {name: _cell(key, name, value, known) for name, value in row.items()}
        for key, row in rows.items()
    }
    kinds.update(known)
    return grouped(cells)


def normalized(rows: Mapping[str, PackedRow], kinds: dict[str, str]) -> dict[str, PackedRow]:
    """Return the rows with the values that reading them from columns would give.

    Like `pack`, it enters new columns in `kinds`, and raises ValueError for another dtype.
    """
    known = dict(kinds)
    result: dict[str, PackedRow] = {
        key: {name: _normalized(key, name, row[name], known) for name in sorted(row)}
        for key, row in rows.items()
    }
    kinds.update(known)
    return result


def expanded(key: str, row: PackedRow) -> Stored:
    """Return a packed row as a plain put would have stored it."""
    return Stored({name: _cell(key, name, value, {}) for name, value in row.items()})


def digest(tag: Tag, row: Stored) -> bytes:
    """Return a checksum that differs whenever the saved row would."""
    checksum, rest = hashlib.sha256(), dict[str, Any]()
    for name, cell in sorted(row.cells.items()):
        if isinstance(cell, torch.Tensor) and _said_as(cell) is not None:
            checksum.update(cell.contiguous().flatten().view(torch.uint8).numpy().data)
            rest[name] = _dtype(cell), list(cell.shape)
        else:
            rest[name] = [cell.clone() if isinstance(cell, torch.Tensor) else cell]
    pickled = io.BytesIO()
    pickler = _Pickler(pickled)
    pickler.dump([dict(tag), sorted(row.others), rest])
    checksum.update(pickled.getvalue())
    return checksum.digest()


def grouped(rows: Mapping[str, Mapping[str, Any]]) -> list[Group]:
    """Rows of cells in groups of one shape each, at most BATCH_ROWS long."""
    groups: dict[tuple[Shape, int], dict[str, Mapping[str, Any]]] = {}
    for number, (key, cells) in enumerate(rows.items()):
        shape = tuple(sorted((name, _kind(cell)) for name, cell in cells.items()))
        groups.setdefault((shape, number // BATCH_ROWS), {})[key] = cells
    return [
        Group(list(group), shape, _fields(group, shape)) for (shape, _), group in groups.items()
    ]


def pack_batch(keys: Sequence[str], batch: TensorDict, kinds: dict[str, str]) -> list[Group]:
    """A TensorDict of len(keys) rows, its dense columns made jagged. Raises as `pack`."""
    if batch.batch_size[:1] != (len(keys),):
        raise ValueError(f"{len(keys)} keys for a batch of size {tuple(batch.batch_size)}")
    columns = {str(name): cells_of(batch.get(name)) for name in batch.keys()}  # noqa: SIM118
    return pack(
        {key: {name: cells[i] for name, cells in columns.items()} for i, key in enumerate(keys)},
        kinds,
    )


def unpack(batch: TensorDict, shape: Shape | None) -> list[dict[str, Any]]:
    """The rows of a batch that was read, as plain data."""
    kinds = dict(shape) if shape is not None else dict.fromkeys(map(str, batch.keys()), OBJECT)
    columns = {name: _plain(batch.get(name)) for name, kind in kinds.items() if kind != NOTHING}
    return [
        {name: [] if kind == NOTHING else columns[name][i] for name, kind in kinds.items()}
        for i in range(len(batch))
    ]


def stored_columns(shape: Shape) -> list[str]:
    """Columns of the shape that TransferQueue holds something for."""
    return [name for name, kind in shape if kind != NOTHING]


def cells_of(column: Any) -> list[Any]:
    """A column that was read, as one cell per row."""
    cells: Iterable[Any] = column.unbind() if isinstance(column, torch.Tensor) else column.tolist()
    return list(cells)


def written(key: str, tag: Tag, row: Stored | PackedRow, tree: PrefixTree) -> Record:
    """Return a `TypedRecord` for a row that has columns, so that a restore gives it columns again.

    The token ids in those columns are shared through `tree`.
    """
    if not isinstance(row, Stored):
        if _is_json(dict(tag)):
            return Record.of(key, tag, row)
        row = expanded(key, row)
    said, kinds, odd = dict[str, Any](), dict[str, str](), dict[str, Any]()
    for name, cell in row.cells.items():
        if (kind := _said_as(cell)) is None:
            odd[name] = cell.clone() if isinstance(cell, torch.Tensor) else cell  # not its batch
            continue
        said[name] = _numbers(cell) if isinstance(cell, torch.Tensor) else cell
        if kind:
            kinds[name] = kind
    odd_tag = {name: value for name, value in tag.items() if not _is_json({name: value})}
    plain_tag = {name: value for name, value in tag.items() if name not in odd_tag}
    tokens = pack_row({name: said[name] for name in _TOKEN_COLUMNS if name in said}, tree)
    plain, packed = split_row(said | tokens)
    texts = key, json.dumps(plain_tag), json.dumps(plain)
    pickled = io.BytesIO()
    if odd or odd_tag:
        _Pickler(pickled).dump((odd_tag, odd))
    text = base64.b64encode(pickled.getvalue()).decode()
    return TypedRecord(*texts, kinds, sorted(row.others), text, packed=packed)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no types
    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor) and value.dtype in UNREADABLE:
            return torch.Tensor.view, (value.view(_ALIKE[value.itemsize]), value.dtype)
        return super().reducer_override(value)


def read(record: Record) -> tuple[dict[str, Any], Stored]:
    """Tag and row of what `written` gave. It may unpickle: check the record's file before. Raises
    ValueError for what is neither."""
    tag, row = content_of(record)
    if not isinstance(record, TypedRecord):
        return tag, Stored({name: _made(record.key, name, value) for name, value in row.items()})
    kinds = record.kinds
    cells = {name: _made(record.key, name, value, kinds.get(name)) for name, value in row.items()}
    if record.pickled:
        try:
            odd_tag, odd = pickle.loads(base64.b64decode(record.pickled))
        except Exception as error:  # whatever their classes raise, or that one is not here
            raise ValueError(
                f"row {record.key!r} holds objects that do not load: {error!r}"
            ) from error
        tag, cells = tag | odd_tag, cells | odd
    return tag, Stored(cells, frozenset(record.others))


def types_of(shape: Shape) -> dict[str, str]:
    """What `pack` has to know of columns that hold tensors."""
    types = {name: _type(kind) for name, kind in shape}
    return {name: known for name, known in types.items() if known not in (OBJECT, NOTHING)}


def _said_as(cell: Any) -> str | None:
    """What has to be said of a cell beside its value as JSON: nothing, its kind, or, where there is
    no such value, None."""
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
    """JSON gives back the same, types included."""
    if type(value) is dict:
        return all(type(key) is str for key in value) and all(map(_is_json, value.values()))
    if type(value) is list:
        return all(map(_is_json, value))
    return value is None or type(value) in (int, float, bool, str)


def _made(key: str, name: str, value: Any, kind: str | None = None) -> Any:
    """The cell again. kind: what `_said_as` said."""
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
    """What TransferQueue is to hold of one value."""
    if type(value) in PACKED_TYPES or (isinstance(value, list | tuple) and is_value(value)):
        value = _tensor(key, name, value, kinds.get(name)) if value else EMPTY
    if value is EMPTY or value is None:  # has no type
        return value
    known = _type(_kind(value))
    if kinds.setdefault(name, known) != known:
        raise ValueError(
            f"row {key!r}, column {name!r}: {known} where earlier rows have {kinds[name]}; "
            "TransferQueue keeps one type per column, give it another name"
        )
    return value


def _normalized(key: str, name: str, value: Any, kinds: dict[str, str]) -> Any:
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
    """Return a long vector as the smallest array that holds it, and any other tensor as lists."""
    if cell.dim() != 1 or len(cell) < MIN_PACKED or cell.dtype in (torch.bool, *UNREADABLE):
        return cell.tolist()
    code = "d" if cell.is_floating_point() else TOKEN_TYPE
    if cell.dtype is torch.int64 and not torch.equal(cell, cell.int().long()):
        code = "q"
    return array(code, cell.detach().to(_ARRAY_TYPES[code]).numpy().tobytes())


def _type(kind: str) -> str:
    """What all rows of a column have in common. A number may be a tensor or an object."""
    return OBJECT if kind.endswith("()") else kind.partition("[")[0]


def _kind(cell: Any) -> str:
    if not isinstance(cell, torch.Tensor):
        return NOTHING if cell is EMPTY else OBJECT
    if not cell.dim():
        return f"{_dtype(cell)}()"
    return f"{_dtype(cell)}{list(cell.shape[1:])}" if cell.dim() > 1 else _dtype(cell)


def _dtype(tensor: torch.Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _tensor(key: str, name: str, value: Any, known: str | None) -> torch.Tensor:
    if type(value) is TokenSpans:
        value = value.toarray()
    if type(value) is array and value and value.typecode in _ARRAY_TYPES:
        is_float = value.typecode == "d" or known == "float64"
        numbers = torch.frombuffer(value, dtype=_ARRAY_TYPES[value.typecode])
        return numbers.to(torch.float64 if is_float else torch.int64, copy=True)
    try:
        tensor = torch.tensor(value)
    except (ValueError, TypeError, RuntimeError, OverflowError) as error:
        raise ValueError(f"row {key!r}, column {name!r}: {error}") from None
    if tensor.is_floating_point() or known == "float64":
        return torch.tensor(value, dtype=torch.float64)  # what a Python float is
    return tensor


def _fields(group: Mapping[str, Mapping[str, Any]], shape: Shape) -> TensorDict | None:
    fields: dict[str, Any] = {}
    for name in stored_columns(shape):
        cells = [row[name] for row in group.values()]
        if isinstance(cells[0], torch.Tensor) and cells[0].dim():
            fields[name] = torch.nested.as_nested_tensor(cells, layout=torch.jagged)
        else:
            fields[name] = NonTensorStack(*cells)
    return TensorDict(fields, batch_size=len(group)) if fields else None


def _plain(column: Any) -> list[Any]:
    return [cell.tolist() if isinstance(cell, torch.Tensor) else cell for cell in cells_of(column)]
