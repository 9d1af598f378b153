"""Pickles and unpickles replies and session states."""

from __future__ import annotations

import copyreg
import inspect
import io
import pickle
from collections.abc import Collection, Mapping, Sequence
from types import FunctionType
from typing import Any

from attrs import frozen

from quiesce.participants.local import libraries
from quiesce.participants.local.fingerprints import Fingerprint, attributes, sorted_attributes
from quiesce.storage.upgrade import moved

Named = Mapping[str, object]
_MAX_COMPARED = 10_000_000  # objects
_MEMOIZE_NEXT = pickle.NONE + pickle.BINPERSID + pickle.MEMOIZE + pickle.POP


class _Pickler(pickle.Pickler):
    """A pickler that stores the objects in `outside` by name, instead of copying them."""

    def __init__(self, file: io.BytesIO, outside: Named, seen: list[Any]) -> None:
        super().__init__(file, protocol=5)
        self._names, self._seen = {id(obj): name for name, obj in outside.items()}, seen

    # Unlike `persistent_id`, this is not called for every token id.
    def reducer_override(self, obj: Any) -> Any:
        """Pickle outside objects by name, and exceptions so that loading skips `__init__`."""
        if id(obj) in self._names:
            return _outside, (self._names[id(obj)],)
        kind: Any = type(obj)
        if not isinstance(obj, type | FunctionType):
            self._seen.append(obj)
        if kind.__reduce__ is BaseException.__reduce__ and inspect.isfunction(kind.__init__):
            # The default unpickling calls the constructor, which may take other arguments.
            return copyreg.__newobj__, (kind, *obj.args), vars(obj)  # type: ignore[attr-defined]
        forwards = hasattr(kind, "__getattr__") and not isinstance(obj, type)
        if forwards and not hasattr(kind, "__setstate__"):
            # Unpickling would ask a wrapper for `__setstate__` before it has what it wraps.
            reduced = obj.__reduce_ex__(5)
            if type(reduced) is tuple and len(reduced) == 5 and kind not in copyreg.dispatch_table:
                return *reduced, set_attributes
        return NotImplemented


class _Unpickler(moved.Unpickler):
    """An unpickler that resolves names to the live objects in `outside`."""

    def __init__(self, data: bytes, outside: Named, shared: Sequence[Any]) -> None:
        super().__init__(io.BytesIO(_MEMOIZE_NEXT * len(shared) + data))
        self._outside = outside
        self._shared = iter(shared)

    def persistent_load(self, _: Any) -> Any:
        return next(self._shared)

    def find_class(self, module: str, name: str) -> Any:
        """Look up a global, resolving references by name to the live outside objects."""
        # Snapshots contain this name, so it must stay even if the function moves.
        if (module, name) == ("quiesce.participants.local.pickles", "_outside"):
            return self._outside.__getitem__
        return super().find_class(module, name)


def dumps(
    value: Any,
    outside: Named,
    seen: list[Any] | None = None,
    ids: set[int] | None = None,
    shared: Sequence[Any] = (),
) -> bytes:
    """Pickle a value.

    Args:
        outside: Objects that are not copied. References to them are saved by name.
        seen: Receives every instance in the pickle, except for Python's own containers and scalars.
        ids: Receives the id of every mutable object in the pickle, and of some others.
        shared: More objects that are not copied. `loads` needs theirs in the same order.
    """
    pickler = _Pickler(out := io.BytesIO(), outside, [] if seen is None else seen)
    pickler.memo = memo_of(shared)
    pickler.dump(value)
    if ids is not None:
        ids.update(pickler.memo.copy())
    return out.getvalue()


def memo_of(objects: Sequence[Any]) -> dict[int, tuple[int, Any]]:
    """Return the memo of a pickler that has written these objects, and so only refers to them."""
    return {id(obj): (at, obj) for at, obj in enumerate(objects)}


def loads(data: bytes, outside: Named, shared: Sequence[Any] = ()) -> Any:
    """Unpickle data from `dumps`, resolving references by name to the objects in `outside`."""
    return _Unpickler(data, outside, shared).load()


def are_equal(first: Any, second: Any, outside: Named) -> bool:
    """Compare two values by content, whatever `__eq__` and pickling hooks their classes have.

    The objects in `outside` are compared by their names in that mapping instead.
    """
    first_print, second_print = (
        Fingerprint(value, outside, _MAX_COMPARED) for value in (first, second)
    )
    if first_print.digest != second_print.digest or not first_print.unreadable:
        return first_print.digest == second_print.digest
    try:
        return dumps(first, outside) == dumps(second, outside)
    except Exception:  # noqa: BLE001  user classes may raise anything
        return False


def set_attributes(obj: Any, state: Any) -> None:
    """Load the state of an instance without `__setstate__`. Snapshots contain this name."""
    own, slots = state if isinstance(state, tuple) else (state, {})
    if own:
        vars(obj).update(own)
    for name, value in slots.items():
        object.__setattr__(obj, name, value)


def _outside(name: str) -> None:
    """Stand in for an object that is not in the pickle. `_Unpickler` replaces this function."""


@frozen
class Holder:
    """The object or dict that holds a session's state.

    The attributes in `leave_out` are not pickled, and keep their current values in a restore.
    """

    target: Any
    leave_out: Collection[str]

    @property
    def kind(self) -> str:
        """The class name of the object that holds the state."""
        return type(self.target).__qualname__

    def outside(self) -> Named:
        """Return the objects that a pickle must refer to by name instead of copying.

        They are the state's own object, under the name "", and its attributes in `leave_out`.
        """
        return {"": self.target, **self.left_out()}

    def export(self, seen: list[Any] | None = None, ids: set[int] | None = None) -> bytes:
        """Pickle the state, or raise a `ValueError` naming the attribute that cannot be pickled.

        `seen` and `ids` are filled as in `dumps`.
        """
        state, outside = None, self.outside()
        try:
            state = self.state()
            return dumps(state, outside, seen, ids)
        except Exception as error:
            parts = state if isinstance(state, dict) else {}
            name = next((name for name in parts if not _pickles(parts[name], outside)), "its state")
            raise ValueError(f"{name!r} cannot be pickled ({error})") from error

    def parts(self) -> dict[str, Any]:
        """Return the items of a dict, or the attributes of an object."""
        return dict(self.target) if isinstance(self.target, dict) else attributes(self.target)

    def set_parts(self, parts: dict[str, Any]) -> None:
        """Replace all items of the dict, or all attributes of the object, with `parts`."""
        if isinstance(self.target, dict):
            self.target.clear()
            self.target.update(parts)
            return
        for name in self.parts().keys() - parts.keys():
            object.__delattr__(self.target, name)
        for name, value in parts.items():
            object.__setattr__(self.target, name, value)

    def left_out(self) -> dict[str, Any]:
        """Return the current values of the attributes that are excluded from the pickle."""
        parts = self.parts() if self.leave_out else {}
        return {name: parts[name] for name in self.leave_out if name in parts}

    def unsaved_parts(self) -> Any:
        """Return the attributes that the pickle might silently omit, or None if there are none.

        Attributes that the user excluded with `leave_out` do not count.

        Raises:
            ValueError: The class has C-level fields, so this cannot be determined.
        """
        obj, kind = self.target, type(self.target)
        if isinstance(obj, dict):
            return sorted_attributes(obj, self.leave_out) or None
        if libraries.is_native(kind):
            raise ValueError(f"{self.kind} keeps state in C code, which quiesce cannot inspect")
        is_custom = libraries.has_custom_pickling(kind)
        return sorted_attributes(obj, self.leave_out) if is_custom else None

    def set_state(self, state: Any) -> None:
        """Load an unpickled state into the object, keeping its excluded attributes."""
        obj, excluded = self.target, self.left_out()
        if hasattr(obj, "__setstate__"):
            obj.__setstate__(state)
            state = {}
        elif isinstance(obj, dict):
            self.set_parts(state | excluded)
            return
        else:
            for name in self.state().keys() - state.keys():
                object.__delattr__(obj, name)
        for name, value in (state | excluded).items():
            object.__setattr__(obj, name, value)

    def state(self) -> Any:
        """Return the state to pickle, without the attributes named in `leave_out`."""
        state = self.target if isinstance(self.target, dict) else self.target.__getstate__()
        if not hasattr(self.target, "__setstate__"):
            own, slots = state if isinstance(state, tuple) else (state, {})
            state = {**(own or {}), **slots}
        if type(state) is not dict:
            return state
        return {name: part for name, part in state.items() if name not in self.leave_out}


def _pickles(value: Any, outside: Named) -> bool:
    """Return whether the value can be pickled."""
    try:
        dumps(value, outside)
    except Exception:  # noqa: BLE001  user classes may raise anything
        return False
    return True
