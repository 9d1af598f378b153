"""Keeps a session's own pickling hooks from separating it from objects of other code.

Such hooks may copy anything, so shared objects cannot be stored by name, as `sharing` does. Instead
an export notes where the state has them, and after a load they are put back in their copies' place.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import MethodType
from typing import Any

from quiesce.participants.local import pickles, references
from quiesce.participants.local.fingerprints import Fingerprint
from quiesce.participants.local.pickles import Holder
from quiesce.participants.local.references import Name, Names, Walk
from quiesce.participants.local.sharing import Untrusted, shared_parts

# The name of an original, its place in the state if that has a name, and its digest.
_Link = tuple[Name, Name | None, str]


class BorrowedObjects:
    """What a session's state has in common with its caller, and with the code of its class.

    The caller can have only parts of the values that have passed between the two: arguments, and
    the attributes that it has read or set. A replay passes equal values under the same keys.

    Args:
        arguments: Those of the session's constructor.
    """

    def __init__(self, holder: Holder, arguments: Mapping[str, Any]) -> None:
        self._holder = holder
        self._passed = dict(arguments)
        self._links: list[_Link] = []  # those of the last call that a replay has skipped

    def note_access(self, next_call: int, name: str, value: Any) -> None:
        """Note an attribute that the caller has read or set."""
        is_own_method = isinstance(value, MethodType) and value.__self__ is self._holder.target
        if not (is_own_method or name in self._holder.leave_out or references.is_value(value)):
            self._passed[f"{name} before call {next_call}"] = value

    def shared(self) -> dict[str, list[Any]]:
        """Return the parts of each passed value that other code still refers to.

        A value without such a part is forgotten.
        """
        parts = shared_parts(self._holder.target, self._passed) if self._passed else {}
        self._passed = {key: value for key, value in self._passed.items() if parts[key]}
        return {key: parts[key] for key in self._passed}

    def export(
        self, call: int, arguments: Mapping[str, Any], shared: Mapping[str, list[Any]]
    ) -> bytes | None:
        """Return the links of the state that a call has left, or None if it has borrowed nothing.

        Args:
            call: The call's number.
            shared: What `shared` has returned before the call.
        """
        objects = self._in_state()
        new = _by_call(call, arguments)
        still_shared = self._ids_below(list(shared.values()))
        names = self._names().in_code(objects, ())
        names |= self._names_in(new, objects.keys())
        names |= self._names_in(self._passed, still_shared & objects.keys())
        if not names:
            return None
        self._retain(new, names.values())
        outermost = self._in_state(names).keys() & names.keys()
        starts = [(("state",), self._holder.parts())]
        places = references.names_below(starts, outermost, {*self._outside(), *outermost})
        links = [(names[n], places.get(n), self._digest(objects[n])) for n in outermost]
        return pickles.dumps(sorted(links, key=repr), {})

    def skip_call(self, call: int, arguments: Mapping[str, Any], links: bytes | None) -> None:
        """Take the links of a call that a replay skips, or raise `Untrusted`."""
        saved: list[_Link] = pickles.loads(links, {}) if links else []
        self._retain(_by_call(call, arguments), [name for name, _, _ in saved])
        names = self._names()
        self._links = []
        for link in saved:
            name, _, digest = link
            with suppress(LookupError):
                if self._digest(names.resolve(name)) == digest:
                    self._links.append(link)
                    continue
            # A global that differs is no constant, so its link is dropped and its copy stays.
            if name[0] == "passed":
                raise Untrusted("an object of the agent differs from the saved one")

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Put the originals back after the block has loaded a state, or raise `Untrusted`."""
        of_others = list(self.shared().values())
        yield
        names = self._names()
        links = []
        for name, place, digest in self._links:
            with suppress(LookupError):  # Nobody else has the original.
                links.append((names.resolve(name), name[0], place, digest))
        shared = self._ids_below(of_others)
        copies = []
        originals = {}  # by the id of the copy
        hidden = []
        for original, root, place, digest in links:
            if root == "passed" and shared.isdisjoint(self._ids_below([original])):
                continue
            with suppress(LookupError):  # A hook has dropped it.
                if place is None:
                    hidden.append(original)
                elif type(copy := names.resolve(place)) is type(original) and copy is not original:
                    copies.append(copy)
                    if self._digest(copy) == digest:
                        originals[id(copy)] = original
        references.replace_below(self._holder.target, originals, self._outside())
        in_state = self._in_state()
        lost = [it for it in copies if id(it) in in_state]
        lost += [it for it in hidden if id(it) not in in_state]
        if lost:
            kind = type(lost[0]).__qualname__
            raise Untrusted(f"its __setstate__ replaces a {kind} that other code refers to")

    def _retain(self, arguments: Mapping[str, Any], names: Collection[Name]) -> None:
        used = {name[1] for name in names if name[0] == "passed"}
        self._passed |= {key: arguments[key] for key in arguments.keys() & used}

    def _in_state(self, stops: Collection[int] = ()) -> dict[int, Any]:
        """Return the state's functions, and its mutable objects that have several references."""
        outside = self._outside()
        walk = Walk({*outside, *stops}).below([self._holder.target])
        walk.below([references.variables_of(it) for it in walk.functions if id(it) not in stops])
        found = walk.found.items()
        objects = {n: obj for n, obj in found if not (n in outside or references.is_value(obj))}
        return objects | {id(function): function for function in walk.functions}

    def _ids_below(self, values: list[Any]) -> set[int]:
        """Return the ids of these values' functions, and of their parts with several references."""
        walk = Walk(self._outside()).below([values])
        return {*walk.found, *map(id, walk.functions)} - self._outside()

    def _names_in(self, arguments: Mapping[str, Any], wanted: Collection[int]) -> dict[int, Name]:
        starts = [(("passed", key), value) for key, value in arguments.items()]
        return references.names_below(starts, wanted, self._outside())

    def _names(self) -> Names:
        kind = type(self._holder.target)
        return Names({"class": kind, "passed": self._passed, "state": self._holder.parts()})

    def _outside(self) -> set[int]:
        return set(map(id, self._holder.outside().values()))

    def _digest(self, obj: Any) -> str:
        return Fingerprint(obj, self._holder.outside()).digest


def _by_call(call: int, arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {f"{name} of call {call}": value for name, value in arguments.items()}
