"""Saves a session so that each object that it shares with other code stays the same object.

There is one rule: a load replaces only what the session alone refers to. Any other object is stored
by name, which is its place in the state before the call, in the call's arguments, or in the code.
If it has no name, or the call changes it without returning it, the state is not saved.
"""

from __future__ import annotations

import copy
import copyreg
import io
import pickle
from collections.abc import Collection, Iterator, Mapping, MutableSequence
from contextlib import suppress
from types import FrameType, FunctionType, ModuleType
from typing import Any, Protocol

import msgspec
from attrs import frozen

from quiesce.participants.local import libraries, pickles, references, set_layouts
from quiesce.participants.local.fingerprints import attributes
from quiesce.participants.local.pickles import Holder
from quiesce.participants.local.references import Name, Names, Walk

_Objects = dict[int, Any]  # by id


class Untrusted(Exception):
    """The state may be incomplete, so the session's calls must run again. The message says why."""


class Returned(Protocol):
    """Holds a call's result. A variable with the result itself would look like other code's."""

    @property
    def value(self) -> Any: ...


class _Saved(msgspec.Struct, array_like=True):
    """A state as it is stored.

    Attributes:
        state: The pickle of the state, the result, the new contents of the returned objects that
            the call has changed, and the layouts of sets. Without `named`, it has only the state.
        named: The pickle of the names of the shared objects, and of copies of the changed ones.
        copies: The pickle of the others. It shows whether a restore has found the same objects.
    """

    state: bytes
    named: bytes | None = None
    copies: bytes = b""


@frozen
class Plan:
    """What a pickle of the state needs besides the state.

    Attributes:
        names: The shared objects with their names, those in `changed` first.
        changed: The shared objects that the call has changed and returned.
        has_reply: Whether a copy of the result alone would differ from the result.
    """

    names: list[tuple[Name, Any]]
    changed: list[Any]
    layouts: list[tuple[Any, set_layouts.Layout]]
    has_reply: bool


@frozen
class LoadedState:
    """An unpickled state that is not yet the session's."""

    state: Any
    reply: Any = None
    contents: Collection[tuple[Any, Any]] = ()
    layouts: Collection[tuple[Any, set_layouts.Layout]] = ()

    def update_shared(self) -> LoadedState:
        """Change the shared objects as the call did, and return what undoes that."""
        before = [(obj, _contents(obj)) for obj, _ in self.contents]
        layouts = [(obj, set_layouts.layout_of(obj)) for obj, _ in before if isinstance(obj, set)]
        for obj, contents in self.contents:
            _fill(obj, contents)
        return LoadedState(None, None, before, [(obj, it) for obj, it in layouts if it is not None])

    def arrange_sets(self) -> None:
        if not all(set_layouts.arrange(*each) for each in self.layouts):
            raise Untrusted("one of its sets has another order after a load")


@frozen
class _Survey:
    """What the state and the result refer to after a call. All numbers are ids.

    Attributes:
        shared: The objects that other code refers to, except for those that were known to be so.
        in_reply: How often the result refers to each object that has several references.
        reply_sets: How many of the walk's sets, from the first, are the result's.
    """

    walk: Walk
    shared: set[int]
    in_reply: dict[int, int]
    in_both: set[int]
    reply_sets: int


class SharedObjects:
    """Tracks what one session shares with other code, from before a call until its export.

    Args:
        instance: The object whose methods are called. With `session=`, it is not the holder.
    """

    def __init__(self, holder: Holder, instance: object) -> None:
        self._holder = holder
        self._instance = instance
        self._objects: _Objects = {}
        self._names: dict[int, Name] = {}
        self._snapshots: dict[int, bytes] = {}

    def begin_call(self) -> None:
        """Note the shared objects, with their names and contents."""
        self._objects = {}
        self._objects, kinds = self._shared_now()
        self._snapshots = _snapshots(self._objects, self._holder)
        data = {n: obj for n, obj in self._objects.items() if type(obj) is not FunctionType}
        self._names = Names(self._roots({})).in_code(data, kinds)
        self._names |= self._places(data.keys() - self._names.keys())

    def _shared_now(self) -> tuple[_Objects, set[type]]:
        """Return the shared objects, with those of their parts that have several references."""
        left_out = self._holder.outside()  # A walk stops only at objects with several references.
        stops = _ids(left_out)
        walk = Walk(stops).below([self._holder.target])
        shared = {number: walk.found[number] for number in walk.shared() - stops}
        # A function in the state is a callback, which can change what its variables refer to.
        variables = map(references.variables_of, walk.functions)
        shared |= Walk(stops | shared.keys()).below([*shared.values(), *variables]).found
        objects = {
            number: obj
            for number, obj in shared.items()
            if number not in stops and not references.is_value(obj)
        }
        return objects | {id(function): function for function in walk.functions}, walk.kinds

    def _places(self, wanted: Collection[int]) -> dict[int, Name]:
        stops = {id(self._holder.target), *self._names}
        return references.names_below([(("state",), self._holder.parts())], wanted, stops)

    def _roots(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        return {"class": type(self._instance), "instance": self._instance, "arguments": arguments}

    # -- saving ----------------------------------------------------------------------------------

    def plan(self, returned: Returned, arguments: Mapping[str, Any]) -> Plan:
        """Decide how to store the state that the call has left.

        Raises:
            Untrusted: A load would separate the session from an object that it shares.
        """
        try:
            now = _snapshots(self._objects, self._holder)
            changed = {n for n, before in self._snapshots.items() if now.get(n) != before}
            plan, problem = self._try(returned, arguments, changed, None)
            for generation in (1, 2):
                if problem:
                    del plan
                    finished = references.finished_work(generation)
                    plan, problem = self._try(returned, arguments, changed, finished)
                    del finished
            if problem:
                raise Untrusted(problem)
            return plan
        finally:
            self._objects = {}
            self._names = {}
            self._snapshots = {}

    def plan_of_constants(self) -> Plan:
        """Decide how to store a state that will be loaded at a later point of the same run."""
        objects, kinds = self._shared_now()
        names = Names(self._roots({})).in_code(objects, kinds)
        return Plan([(name, objects[n]) for n, name in names.items()], [], [], has_reply=False)

    def _try(
        self,
        returned: Returned,
        arguments: Mapping[str, Any],
        changed: set[int],
        finished: list[Any] | None,
    ) -> tuple[Plan, str]:
        """Return a plan, and why it would not do, if that is so.

        Args:
            finished: From `finished_work`, or None for the first try, which does nothing slow.
        """
        names = {n: self._names[n] for n in (self._names.keys() & self._snapshots) - changed}
        while True:
            survey = self._survey(returned, names, changed, finished or [])
            new = self._find_names(survey, arguments, changed, afresh=finished is not None)
            if not new:
                return self._decide(survey, returned, names, changed)
            names |= new  # Their parts may turn out to be shared too.
            del survey

    def _survey(
        self, returned: Returned, named: Collection[int], changed: set[int], finished: list[Any]
    ) -> _Survey:
        left_out = self._holder.outside()  # A walk stops only at objects with several references.
        outside = _ids(left_out)
        walk = Walk(outside.union(named)).below([returned])
        in_reply = dict(walk.counts)
        reply_sets = len(walk.sets)
        walk.below([self._holder.target])
        in_both = {n for n, count in in_reply.items() if walk.counts[n] > count} - outside
        walk.below([[self._objects[number] for number in changed]])
        walk.counts.subtract(changed)
        walk.discount([self._objects, *(it for it in finished if type(it) is FrameType)])
        # A future's result can be read again, which would show a change.
        shared = walk.shared() & changed
        walk.discount(it for it in finished if type(it) is not FrameType)
        shared |= walk.shared().difference(outside, named)
        return _Survey(walk, shared, in_reply, in_both, reply_sets)

    def _decide(
        self, survey: _Survey, returned: Returned, names: dict[int, Name], changed: set[int]
    ) -> tuple[Plan, str]:
        found = survey.walk.found
        shared = survey.shared
        problem = ""
        updated = sorted(shared & changed, key=lambda number: repr(self._names.get(number)))
        can_be_updated = references.mutable_ids(returned.value) if updated else ()
        for number in [*updated, *(changed - found.keys())]:
            obj = self._objects[number]
            if not (number in can_be_updated and number in self._names and _can_fill(obj)):
                problem = f"a call changes {self._described(obj)}, which other code refers to"
        nameless = [
            found[number]
            for number in shared - changed - names.keys()
            if not (references.is_value(found[number]) or _is_pickled_by_name(found[number]))
        ]
        sets: list[Any] = [each() for each in survey.walk.sets]
        layouts = [(each, set_layouts.layout_of(each)) for each in sets]
        has_reply = (
            any(layout for _, layout in layouts[: survey.reply_sets])
            or not all(references.is_value(found[number]) for number in survey.in_both)
            or any(number in names or number in updated for number in survey.in_reply)
        )
        layouts = [each for each in layouts if each[1]]
        newly_named = names.keys() - self._names.keys() - survey.in_reply.keys()
        if nameless or layouts or newly_named:  # A class may leave these out of its pickle.
            stored: set[int] = set()
            self._holder.export(ids=stored)
            stored.update(updated, map(id, sets[: survey.reply_sets]))
            names = {n: name for n, name in names.items() if n in stored or n not in newly_named}
            layouts = [each for each in layouts if id(each[0]) in stored]
            for obj in nameless:
                if id(obj) in stored:
                    problem = f"other code refers to {self._described(obj)}, which has no name"
        plan = Plan(
            [(self._names.get(number, ()), found[number]) for number in updated]
            + [(name, found[number]) for number, name in names.items() if number in found],
            [found[number] for number in updated],
            [(members, layout) for members, layout in layouts if layout],
            has_reply,
        )
        return plan, problem

    def _find_names(
        self, survey: _Survey, arguments: Mapping[str, Any], changed: set[int], *, afresh: bool
    ) -> dict[int, Name]:
        """Name shared objects that the state or the result has got during the call."""
        walk = survey.walk
        finder = Names(self._roots({}))
        wanted = survey.shared - self._objects.keys()
        found = finder.in_code({number: walk.found[number] for number in wanted}, walk.kinds)
        left = {n for n in wanted - found.keys() if not references.is_value(walk.found[n])}
        starts: list[tuple[Name, Any]] = [(("arguments",), arguments)]
        starts.append((("instance",), self._instance))
        starts += [(("state", key), part) for key, part in self._holder.left_out().items()]
        starts += [(self._names[n], self._objects[n]) for n in self._names.keys() - changed]
        found |= references.names_below(starts, left, {id(self._holder.target), *changed})
        # A result needs no name, because whatever has computed it may still refer to it.
        missing = {n: walk.found[n] for n in left.difference(found, survey.in_reply) if afresh}
        return found | finder.in_code(missing, walk.kinds, afresh=True)

    def _described(self, obj: Any) -> str:
        place = self._names.get(id(obj)) or self._places({id(obj)}).get(id(obj), ())
        kind = getattr(obj, "__qualname__", "") if type(obj) is FunctionType else ""
        kind = f"a variable of {kind}" if kind else f"a {type(obj).__qualname__}"
        return f"{kind} in {place[1]!r}" if place[:1] == ("state",) else kind

    def dumps(self, plan: Plan, reply: Any, plain: bytes) -> bytes:
        """Return the state as it is stored. `plain` is its pickle with copies of everything."""
        if not (plan.names or plan.layouts or plan.has_reply):
            return msgspec.msgpack.encode(_Saved(plain))
        return self._encoded(self._holder.state(), reply if plan.has_reply else None, plan)

    def _encoded(self, state: Any, reply: Any, plan: Plan) -> bytes:
        outside = self._holder.outside()
        contents = [(obj, _contents(obj)) for obj in plan.changed]
        shared = [obj for _, obj in plan.names]
        data = pickles.dumps((state, reply, contents, plan.layouts), outside, shared=shared)
        named = pickles.dumps(([name for name, _ in plan.names], plan.changed), outside)
        copies = pickles.dumps(shared[len(plan.changed) :], outside, shared=plan.changed)
        return msgspec.msgpack.encode(_Saved(data, named, copies))

    # -- restoring -------------------------------------------------------------------------------

    def loads(self, data: bytes, arguments: Mapping[str, Any], *, has_reply: bool) -> LoadedState:
        """Unpickle a state, with the objects of this run in place of their names.

        The session must be as it was before the call. It is not changed.

        Raises:
            Untrusted: One of these objects is missing, or differs from the saved one.
        """
        if data.startswith(pickle.PROTO):
            data = self._with_names(data, has_reply=has_reply)
        saved = msgspec.msgpack.decode(data, type=_Saved)
        outside = self._holder.outside()
        if saved.named is None:
            return LoadedState(pickles.loads(saved.state, outside))
        originals = self._originals(saved, arguments)
        return LoadedState(*pickles.loads(saved.state, outside, originals))

    def check(self, data: bytes, arguments: Mapping[str, Any]) -> None:
        """Raise `Untrusted` where `loads` would, without unpickling the state."""
        self._originals(msgspec.msgpack.decode(data, type=_Saved), arguments)

    def _originals(self, saved: _Saved, arguments: Mapping[str, Any]) -> list[Any]:
        if saved.named is None:
            return []
        outside = self._holder.outside()
        finder = Names({**self._roots(arguments), "state": self._holder.parts()})
        names, changed_copies = pickles.loads(saved.named, outside)
        try:
            originals = [finder.resolve(name) for name in names]
        except LookupError:
            raise Untrusted("an object that it shares with other code is missing") from None
        changed = originals[: len(changed_copies)]
        differing = [
            obj for obj, old in zip(changed, changed_copies, strict=True) if not _is_alike(obj, old)
        ]
        copies = pickles.dumps(originals[len(changed) :], outside, shared=changed)
        if copies != saved.copies:  # Equal objects may have different pickles.
            uncompared = {**outside, **{f"changed {at}": obj for at, obj in enumerate(changed)}}
            both = (pickles.loads(each, outside, changed) for each in (copies, saved.copies))
            for at, (new, old) in enumerate(zip(*both, strict=True), len(changed)):
                # With `session=`, the loop also keeps values of its own there, such as timings.
                is_loops = names[at][0] == "state" and self._holder.target is not self._instance
                if not (is_loops or pickles.are_equal(new, old, uncompared)):
                    differing.append(originals[at])
        if differing:
            shared = self._described(differing[0])
            raise Untrusted(f"other code refers to {shared}, which differs from the saved one")
        return originals

    def _with_names(self, data: bytes, *, has_reply: bool) -> bytes:
        """Convert a pickle with copies of everything, which releases up to 0.4.0 have stored."""
        loaded = pickles.loads(data, self._holder.outside())
        state, reply, *returned_places = loaded if has_reply else (loaded, None)
        objects, _ = self._shared_now()
        in_reply = references.mutable_ids(reply)
        finder = Names({"state": state})
        changed, unchanged = [], []
        for name in self._places(objects).values():
            with suppress(LookupError, TypeError):  # The call has removed it.
                saved_copy = finder.resolve(name)
                if name[1:] in returned_places and _can_fill(saved_copy):
                    changed.append((name, saved_copy))
                elif id(saved_copy) not in in_reply:  # Otherwise the call has replaced it.
                    unchanged.append((name, saved_copy))
        plan = Plan(changed + unchanged, [obj for _, obj in changed], [], has_reply)
        return self._encoded(state, reply, plan)


def load_alone(holder: Holder, data: bytes) -> None:
    """Load a state into an object that the agent never sees, with copies of the shared objects."""
    outside = holder.outside()
    saved = _Saved(data)
    if not data.startswith(pickle.PROTO):
        saved = msgspec.msgpack.decode(data, type=_Saved)
    if saved.named is None:
        holder.set_state(pickles.loads(saved.state, outside))
    else:
        _, copies = pickles.loads(saved.named, outside)
        copies += pickles.loads(saved.copies, outside, copies.copy())
        holder.set_state(pickles.loads(saved.state, outside, copies)[0])


def shared_parts(session: object, values: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Return the parts of each value that more than the session and this mapping refer to.

    A function counts as such a part, because it can change what its variables refer to.
    """
    stops = {id(session)}
    shared = Walk(stops).below([session, values]).shared() - stops
    walks = {name: Walk(stops).below([[value]]) for name, value in values.items()}
    return {
        name: [*(part for number, part in walk.found.items() if number in shared), *walk.functions]
        for name, walk in walks.items()
    }


def _ids(named: pickles.Named) -> set[int]:
    return set(map(id, named.values()))


def _is_pickled_by_name(obj: Any) -> bool:
    with suppress(Exception):  # The export reports what cannot be pickled.
        reduce = copyreg.dispatch_table.get(type(obj), lambda each: each.__reduce_ex__(5))
        return isinstance(reduce(obj), str)
    return False


# -- the contents of shared objects --------------------------------------------------------------


class _SnapshotPickler(pickle.Pickler):
    """Writes bytes that are only compared within this process, so code needs no name."""

    def reducer_override(self, obj: Any) -> Any:
        kind: Any = type(obj)
        is_opaque = references.is_opaque(kind) and not libraries.is_library(obj)
        is_opaque |= isinstance(obj, ModuleType) or libraries.is_stateless(kind)
        return (int, (id(obj),)) if is_opaque else NotImplemented


def _snapshots(objects: _Objects, holder: Holder) -> dict[int, bytes]:
    """Return each object's contents up to the other objects, unless it cannot be read."""
    pickler = _SnapshotPickler(out := io.BytesIO(), protocol=5)
    pickler.fast = True  # No snapshot refers to an earlier one. All cycles pass through `objects`.
    pickler.memo = pickles.memo_of([*objects.values(), *holder.outside().values()])
    found = {}
    for number, obj in objects.items():
        out.seek(0)
        out.truncate()
        with suppress(Exception):  # User classes may raise anything.
            pickler.dump(_exposed(obj))
            found[number] = out.getvalue()
    return found


def _exposed(obj: Any) -> Any:
    """Return another object with all that this one has."""
    if type(obj) is FunctionType:
        return references.variables_of(obj)
    if type(obj) in (list, tuple, set, frozenset):
        return list(obj)
    if not libraries.is_library(type(obj)) and not libraries.is_native(type(obj)):
        return attributes(obj)
    return [list(part) if isinstance(part, Iterator) else part for part in obj.__reduce_ex__(5)]


def _can_fill(obj: Any) -> bool:
    kind = type(obj)
    if references.is_array(kind):
        return bool(obj.flags.writeable)
    if libraries.is_library(kind):
        return isinstance(obj, dict | set | MutableSequence)
    return not libraries.is_native(kind)


def _is_alike(obj: Any, other: Any) -> bool:
    """Return whether an object can be filled with the contents of another."""
    if type(obj) is not type(other) or not _can_fill(obj):
        return False
    return not references.is_array(type(obj)) or (obj.shape, obj.dtype) == (
        other.shape,
        other.dtype,
    )


def _contents(obj: Any) -> Any:
    if isinstance(obj, set):  # A copy could have another order.
        return list(obj)
    is_container = references.is_array(type(obj)) or libraries.is_library(type(obj))
    return copy.copy(obj) if is_container else attributes(obj)


def _fill(obj: Any, contents: Any) -> None:
    if references.is_array(type(obj)):
        obj[...] = contents
    elif libraries.is_library(type(obj)):
        obj.clear()
        (obj.update if isinstance(obj, dict | set) else obj.extend)(contents)
    else:
        Holder(obj, ()).set_parts(contents)
