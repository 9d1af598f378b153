"""Keeps a session's own pickling hooks from separating it from objects of other code.

Such hooks may copy anything, so shared objects cannot be stored by name, as `sharing` does. Instead
an export notes where the state has them, and after a load they are put back in their copies' place.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from quiesce.participants.local import pickles, references
from quiesce.participants.local.fingerprints import Fingerprint
from quiesce.participants.local.pickles import Holder
from quiesce.participants.local.references import Name, Names, Walk
from quiesce.participants.local.sharing import Untrusted, shared_parts

# The name of an original, its place in the state if that has a name, and its digest.
_Link = tuple[Name, Name | None, str]


class BorrowedObjects:
    """The parts of a session's arguments, and the constants of its class, that its state has.

    Args:
        arguments: Those of the session's constructor.
    """

    def __init__(self, holder: Holder, arguments: Mapping[str, Any]) -> None:
        self._holder = holder
        self._arguments = dict(arguments)

    def shared(self) -> dict[str, list[Any]]:
        """Return the parts of earlier arguments that other code refers to."""
        return shared_parts(self._holder.target, self._arguments) if self._arguments else {}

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
        still_shared = {id(part) for parts in shared.values() for part in parts}
        names = self._names_in(new, objects.keys())
        names |= self._names_in(self._arguments, still_shared & objects.keys())
        self._retain(new, names.values())
        names |= self._names().in_code(objects, ())
        if not names:
            return None
        outermost = self._in_state(names).keys() & names.keys()
        starts = [(("state",), self._holder.parts())]
        places = references.names_below(starts, outermost, {*self._outside(), *outermost})
        links = [(names[n], places.get(n), self._digest(objects[n])) for n in outermost]
        return pickles.dumps(sorted(links, key=repr), {})

    def skip_call(self, call: int, arguments: Mapping[str, Any], links: bytes) -> None:
        """Retain those arguments of a replayed call that its saved state refers to."""
        self._retain(_by_call(call, arguments), [name for name, *_ in pickles.loads(links, {})])

    def put_back(self, links: bytes) -> None:
        """Replace the copies in the state that has just been loaded, or raise `Untrusted`."""
        names = self._names()
        saved: list[_Link] = pickles.loads(links, {})
        originals = [names.resolve(name) for name, _, _ in saved]
        by_copy = {}
        for original, (_, place, digest) in zip(originals, saved, strict=True):
            with suppress(LookupError):
                if place and self._digest(copy := names.resolve(place)) == digest:
                    by_copy[id(copy)] = original
        references.replace_below(self._holder.target, by_copy, self._outside())
        in_state = self._in_state()
        for original in originals:
            if id(original) not in in_state:
                kind = type(original).__qualname__
                raise Untrusted(f"its __setstate__ replaces a {kind} that other code refers to")

    def _retain(self, arguments: Mapping[str, Any], names: Collection[Name]) -> None:
        used = {name[1] for name in names if name[0] == "arguments"}
        self._arguments |= {key: arguments[key] for key in arguments.keys() & used}

    def _in_state(self, stops: Collection[int] = ()) -> dict[int, Any]:
        """Return the state's functions, and its mutable objects that have several references."""
        outside = self._outside()
        walk = Walk({*outside, *stops}).below([self._holder.target])
        walk.below([references.variables_of(it) for it in walk.functions if id(it) not in stops])
        found = walk.found.items()
        objects = {n: obj for n, obj in found if not (n in outside or references.is_value(obj))}
        return objects | {id(function): function for function in walk.functions}

    def _names_in(self, arguments: Mapping[str, Any], wanted: Collection[int]) -> dict[int, Name]:
        starts = [(("arguments", key), value) for key, value in arguments.items()]
        return references.names_below(starts, wanted, self._outside())

    def _names(self) -> Names:
        kind = type(self._holder.target)
        return Names({"class": kind, "arguments": self._arguments, "state": self._holder.parts()})

    def _outside(self) -> set[int]:
        return set(map(id, self._holder.outside().values()))

    def _digest(self, obj: Any) -> str:
        return Fingerprint(obj, self._holder.outside()).digest


def _by_call(call: int, arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {f"{name} of call {call}": value for name, value in arguments.items()}
