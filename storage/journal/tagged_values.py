"""Carries values that JSON lacks, such as bytes, dates and images, as tagged JSON objects (W39).

A tagged value is `{"__quiesce__": KIND, "value": ...}`. Reading one never runs code of the writer.
"""

from __future__ import annotations

import base64
import math
import sys
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from importlib import import_module
from types import NoneType
from typing import Any
from uuid import UUID

from quiesce.util.errors import BadValue

TAG = "__quiesce__"
_PLAIN = frozenset({str, int, bool, NoneType})


def state_as_json(state: Any, path: str) -> Any:
    """Return JSON data from which `untagged` rebuilds the containers and arrays of `state` too.

    Raises:
        BadValue: Part of it has no such form. The error has the keys to it, after `path`.
    """
    kind = type(state)
    if kind in _PLAIN:
        return state
    if kind is dict:
        items = {key: state_as_json(item, f"{path}[{key!r}]") for key, item in state.items()}
        if all(type(key) is str for key in items):
            return items
        return _tagged("dict", [[state_as_json(key, path), item] for key, item in items.items()])
    if kind in (list, tuple, set, frozenset, deque):
        is_flat = _PLAIN.issuperset(map(type, state))
        listed = list(state) if is_flat else [state_as_json(item, f"{path}[]") for item in state]
        if kind is deque:
            return _tagged("deque", [listed, state.maxlen])
        return listed if kind is list else _tagged(kind.__name__, listed)
    if kind in (defaultdict, Counter, OrderedDict):
        factory = getattr(getattr(state, "default_factory", None), "__name__", None)
        if factory is None or factory in _FACTORIES:
            return _tagged("mapping", [kind.__name__, factory, state_as_json(dict(state), path)])
    if _is_instance(state, "torch", "Tensor"):
        dtype = str(state.dtype).removeprefix("torch.")
        return _tagged("tensor", [dtype, list(state.shape), state_as_json(state.tolist(), path)])
    is_numpy = _is_instance(state, "numpy", "ndarray") or _is_instance(state, "numpy", "generic")
    if is_numpy and state.dtype.kind in "biufU":
        shape = list(state.shape)
        return _tagged("array", [state.dtype.str, shape, state_as_json(state.tolist(), path)])
    if (scalar := tag_scalar(state)) is not state or kind is float:
        return scalar
    raise BadValue(
        f"{path} cannot be saved",
        f"It is a {kind.__name__}. Use numbers, strings, bytes, built-in containers and arrays",
    )


def untagged(value: Any) -> Any:
    """Return a copy of JSON data in which each tagged value is the Python object again."""
    if type(value) is list:
        return [item if type(item) in _PLAIN else untagged(item) for item in value]
    if type(value) is not dict:
        return value
    if (kind := _kind_of(value)) is not None:
        return _READERS[kind](untagged(value["value"]))
    return {key: untagged(item) for key, item in value.items()}


def is_tagged(value: Any) -> bool:
    return _kind_of(value) is not None


def keeps_its_type(value: Any) -> bool:
    """Return whether `untagged` gives back this scalar as it was. Any image counts as such."""
    if type(value) in (datetime, time):
        return value.tzinfo in (None, UTC) and not value.fold
    is_image = _is_instance(value, "PIL.Image", "Image")
    return is_image or type(value) in (float, bytes, date, timedelta, Decimal, UUID)


def _kind_of(value: Any) -> str | None:
    if type(value) is not dict or TAG not in value or value.keys() != {TAG, "value"}:
        return None
    return kind if isinstance(kind := value[TAG], str) and kind in _READERS else None


def _tagged(kind: str, value: Any) -> dict[str, Any]:
    return {TAG: kind, "value": value}


def tag_float(value: Any) -> Any:
    is_nonfinite = isinstance(value, float) and not math.isfinite(value)
    return _tagged("float", repr(float(value))) if is_nonfinite else value


def tag_scalar(value: Any) -> Any:
    """Return the tagged form of a value that has one, and any other value unchanged."""
    if _is_instance(value, "numpy", "datetime64"):
        item = value.item()  # It is a bare number if the unit is finer than a microsecond.
        value = value.astype("datetime64[us]").item() if isinstance(item, int) else item
    if isinstance(value, bytes | bytearray | memoryview):
        return _tagged("bytes", base64.b64encode(bytes(value)).decode())
    if isinstance(value, date | time) and (text := value.isoformat()) != "NaT":
        kind = next(kind for kind in (datetime, date, time) if isinstance(value, kind))
        return _tagged(kind.__name__, text)
    if isinstance(value, timedelta):
        return _tagged("timedelta", [value.days, value.seconds, value.microseconds])
    if isinstance(value, Decimal | UUID):
        return _tagged("decimal" if isinstance(value, Decimal) else "uuid", str(value))
    if _is_instance(value, "PIL.Image", "Image"):
        return _tagged("image", _write_image(value))
    return tag_float(value)


def _is_instance(value: object, module: str, name: str) -> bool:
    """Return whether the value is of a library's class, without importing that library."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _write_image(image: Any) -> dict[str, Any]:
    """Return an image's pixels, since no file format keeps those of every mode unchanged."""
    pixels = zlib.compress(image.tobytes(), 1)
    info = {}
    for key, item in image.info.items():  # It has the orientation and the transparent color.
        with suppress(BadValue):
            info[str(key)] = state_as_json(item, "info")
    palette = image.palette and [image.getpalette(image.palette.mode), image.palette.mode]
    return {
        "mode": image.mode,
        "size": list(image.size),
        "pixels": tag_scalar(pixels),
        "palette": palette,
        "format": image.format,
        "info": info,
    }


def _read_image(saved: Mapping[str, Any]) -> Any:
    pixels = zlib.decompress(saved["pixels"])
    image = import_module("PIL.Image").frombytes(saved["mode"], tuple(saved["size"]), pixels)
    if saved["palette"]:
        image.putpalette(*saved["palette"])
    image.format = saved["format"]
    image.info = saved["info"]
    return image


def _read_array(saved: list[Any]) -> Any:
    dtype, shape, items = saved
    return import_module("numpy").array(items, dtype).reshape(shape)[()]


def _read_tensor(saved: list[Any]) -> Any:
    dtype, shape, items = saved
    torch = import_module("torch")
    return torch.tensor(items, dtype=getattr(torch, dtype)).reshape(shape)


def _read_mapping(saved: list[Any]) -> Any:
    name, factory, items = saved
    if name == "defaultdict":
        return defaultdict(_FACTORIES.get(factory), items)
    return Counter(items) if name == "Counter" else OrderedDict(items)


_FACTORIES: Mapping[str, type] = {kind.__name__: kind for kind in (int, float, list, dict, set)}
_READERS: Mapping[str, Callable[[Any], Any]] = {
    "float": float,
    "bytes": base64.b64decode,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": lambda parts: timedelta(*parts),
    "decimal": Decimal,
    "uuid": UUID,
    "image": _read_image,
    "dict": dict,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "deque": lambda parts: deque(*parts),
    "mapping": _read_mapping,
    "array": _read_array,
    "tensor": _read_tensor,
}
