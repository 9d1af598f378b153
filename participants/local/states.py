"""Exports a session's state, and verifies it when it is restored."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from attrs import evolve, frozen

from quiesce.participants.local import libraries, pickles, sharing
from quiesce.participants.local.fingerprints import SCALARS, Fingerprint
from quiesce.participants.local.outside_state import OutsideState
from quiesce.participants.local.pickles import Holder


class Untrusted(Exception):
    """The state may be incomplete, so the session's calls must run again. The message says why."""


@frozen
class Export:
    """A pickled state.

    Attributes:
        fingerprint: The digest of everything that the pickle may omit. It is "" if there is nothing
            of that kind, and None if no digest was computed.
        has_reply: The pickle also contains the last reply, because the two share an object.
        untouched: For a holder named with `session=`, the mutable attributes that the calls did not
            change.
        replaced: The places at which the calls put another object, as `sharing.name_of` names them.
    """

    data: bytes
    fingerprint: str | None
    has_reply: bool = False
    untouched: tuple[str, ...] = ()
    replaced: tuple[str, ...] = ()


class StateExporter:
    """Pickles, restores and verifies the state of one environment instance (a session).

    Args:
        holder: The object or dict that holds the state.
        outside: Watches for state outside the session. It is None if the user declared the pickle
            complete, and then nothing is verified.
        parameters: The methods' parameter names, which `leave_out` may mean instead of attributes.
        is_loops_own: The holder was named with `session=`, so the loop changes it too.

    Attributes:
        is_saved_path: Whether a file or folder is saved with the state, and so may change.
        reconnects: Whether a restore keeps the objects that the session shares with other code.
    """

    def __init__(
        self,
        holder: Holder,
        outside: OutsideState | None,
        parameters: Collection[str],
        *,
        is_loops_own: bool,
    ) -> None:
        self.holder, self.is_declared_complete = holder, outside is None
        self._outside, self._parameters = outside, parameters
        self.is_saved_path: Callable[[str], bool] = lambda _: False
        self.reconnects = outside is not None
        self._first_left_out = holder.left_out()
        self._first: Export | None = None
        self._tracks_changes = is_loops_own and outside is not None
        self._pickles_before: dict[str, bytes] = {}
        self._objects_before: dict[sharing.Place, Any] = {}

    def begin_calls(self) -> None:
        """Note the state before an environment's calls, so that `export` can tell what they did."""
        if self.reconnects:
            self._objects_before = sharing.objects_by_place(self.holder)
        if self._tracks_changes:
            self._pickles_before = _pickle_mutable_parts(self.holder)

    def remember_first(self) -> None:
        """Store the initial state for `reset`. Call this before the session's first call."""
        with suppress(Exception):  # it may have nothing to export yet
            seen: list[Any] = []
            self._first = Export(self.holder.export(seen), None)
            if self._outside is not None:
                self._first = evolve(self._first, fingerprint=self._fingerprint(seen))

    def reset(self) -> bool:
        """Put the environment back in its state from before the first call.

        Return False if that fails, or if the result may differ from the original state.
        """
        if self._first is None:
            return False
        try:
            self.holder.put_back(self._first.data)
            return self._outside is None or self._current_fingerprint() == self._first.fingerprint
        except Exception:  # noqa: BLE001  a failed load may be why the rollout starts over
            return False

    def export(self, reply: Any) -> Export:
        """Pickle the state, or raise `Untrusted` if it may be incomplete or cannot be pickled.

        `reply`, the last call's result, is included if it shares a mutable object with the state.
        """
        seen: list[Any] = []
        in_state, in_reply = set[int](), sharing.mutable_ids(reply)
        objects_before, self._objects_before = self._objects_before, {}
        try:
            data, fingerprint = self.holder.export(seen, in_state if in_reply else None), None
        except Exception as error:
            raise Untrusted(str(error)) from error
        if self._outside is not None:
            fingerprint = self._fingerprint(seen)
            if reason := self._outside.find_change(self._paths(seen)):
                raise Untrusted(reason)
        now = _pickle_mutable_parts(self.holder) if self._pickles_before else {}
        untouched = tuple(name for name, _ in now.items() & self._pickles_before.items())
        in_both = (in_reply & in_state) - set(map(id, self.holder.outside().values()))
        objects = sharing.objects_by_place(self.holder) if objects_before else {}
        replaced = {
            sharing.name_of(place)
            for place, obj in objects.items()
            if objects_before.get(place, obj) is not obj
        }
        if has_reply := bool(in_both):
            returned_places = [
                place
                for place, obj in objects.items()
                if id(obj) in in_both and objects_before.get(place) is obj
            ]
            data = self.holder.export_with(reply, returned_places)
        return Export(data, fingerprint, has_reply, untouched, tuple(sorted(replaced)))

    def restore(self, export: Export, *, only_verify: bool = False) -> Any:
        """Load a saved state into the environment, and return any call result pickled with it.

        Args:
            only_verify: Check the state, and then put the previous one back.

        Raises:
            Untrusted: The loaded state may differ from the saved one. The load is undone.
        """
        holder, before = self.holder, self.holder.parts()
        undo = None
        if hasattr(holder.target, "__setstate__") and (only_verify or self._outside is not None):
            with suppress(ValueError):  # it may have nothing to export yet
                undo = holder.export()
        reply, returned_places = holder.put_back(export.data, has_reply=export.has_reply)
        try:
            if self._outside is not None:
                self._verify(export, self._outside)
            if self.reconnects and not only_verify:
                reply = sharing.reconnect(
                    holder,
                    before,
                    reply,
                    returned_places=set(returned_places),
                    replaced=export.replaced,
                    untouched=export.untouched,
                )
        except sharing.Separated as name:
            only_verify = True
            raise Untrusted(
                f"other code refers to '{name}' or to an object in it, and a restored copy cannot "
                "replace that object"
            ) from None
        except Untrusted:
            only_verify = True
            raise
        finally:
            if only_verify:
                if undo is not None:
                    holder.put_back(undo)
                holder.set_parts(before)
        return reply

    def _verify(self, export: Export, outside: OutsideState) -> None:
        """Raise `Untrusted` if the state just loaded may differ from the one that was saved."""
        if export.fingerprint == "":
            return
        seen: list[Any] = []
        try:
            self.holder.export(seen)
        except ValueError as error:
            raise Untrusted(str(error)) from error
        if self._fingerprint(seen) != (export.fingerprint or ""):
            verdict = "differs from the saved one" if export.fingerprint else "cannot be verified"
            raise Untrusted(f"the restored state {verdict}, because its pickle may omit some of it")
        if export.fingerprint is None and (reason := self._find_unwatched(outside, seen)):
            raise Untrusted(
                f"{reason}, and the snapshot does not say whether it had changed before the save"
            )

    def _find_unwatched(self, outside: OutsideState, seen: list[Any]) -> str:
        """Describe an excluded attribute, global or file that may hold unsaved state, or return "".

        This is for pickles that were saved without a digest to verify them against. `seen` has the
        instances in the pickle.
        """
        left_out = self.holder.left_out()
        for name in self.holder.leave_out:
            part = left_out.get(name, "" if name in self._parameters else None)
            if not isinstance(part, str) and not libraries.is_stateless(type(part)):
                return f"it leaves out {name!r}"
        return outside.find_possible_change(self._paths(seen))

    def _current_fingerprint(self) -> str:
        """Pickle the current state, and return the digest of what that pickle may omit."""
        seen: list[Any] = []
        self.holder.export(seen)
        return self._fingerprint(seen)

    def _fingerprint(self, seen: list[Any]) -> str:
        """Return the digest of everything that the pickle may omit, or raise `Untrusted`.

        Args:
            seen: The instances in the pickle.
        """
        assert self._outside is not None, "a pickle that is declared complete is not verified"
        holder, obj = self.holder, self.holder.target
        self._outside.watch_classes(map(type, [obj, *seen]))
        suspects = {
            repr(name): part
            for name, part in sorted(holder.left_out().items())
            if not self._needs_no_check(name, part)
        }
        try:
            if (own := holder.unsaved_parts()) is not None:
                suspects["its state"] = own
        except ValueError as error:
            raise Untrusted(str(error)) from error
        if custom := [part for part in seen if libraries.may_omit_state(type(part))]:
            suspects["its state, at some depth,"] = custom
        if _has_views(seen):
            raise Untrusted("two of its arrays share memory, and a pickle would separate them")
        digests = []
        for name, part in suspects.items():
            found = Fingerprint(part, {"session": obj})
            if found.unreadable:
                raise Untrusted(f"{name} has {found.unreadable}, which cannot be verified")
            self._outside.watch_classes(found.classes)
            digests.append(found.digest)
        return "".join(digests)

    def _needs_no_check(self, name: str, part: Any) -> bool:
        """Return whether the unsaved attribute `name`, whose value is `part`, can be ignored.

        It can if it is a scalar or stateless, like an id or a lock, and was never reassigned. The
        constructor then creates an equivalent value after a restore.
        """
        has_no_state = type(part) in SCALARS or libraries.is_stateless(type(part))
        return has_no_state and name in self._first_left_out and part is self._first_left_out[name]

    def _paths(self, seen: list[Any]) -> list[str]:
        """Return the file paths among the attributes of the session and of the instances in it."""
        instances = [instance for instance in seen if not libraries.is_library(type(instance))]
        parts = [*seen, *self.holder.parts().values()]
        parts += [
            part for instance in instances for part in getattr(instance, "__dict__", {}).values()
        ]
        paths = (
            os.fsdecode(part)
            for part in parts
            if isinstance(part, os.PathLike) or (type(part) is str and part.startswith(("/", "./")))
        )
        return [path for path in paths if not self.is_saved_path(path)]


def _pickle_mutable_parts(holder: Holder) -> dict[str, bytes]:
    """Return the pickles of a session's mutable attributes, by name."""
    pickled = {}
    for name, part in holder.parts().items():
        if name not in holder.leave_out and not libraries.is_constant(part):
            with suppress(Exception):  # the export reports what cannot be pickled
                pickled[name] = pickles.dumps(part, holder.outside())
    return pickled


def _has_views(instances: list[Any]) -> bool:
    """Return whether two numpy arrays among these instances share memory."""
    if (numpy := sys.modules.get("numpy")) is None:
        return False
    by_base: dict[int, list[Any]] = {}
    for array in instances:
        if isinstance(array, numpy.ndarray) and array.flags.writeable:
            by_base.setdefault(id(array if array.base is None else array.base), []).append(array)
    return any(
        numpy.may_share_memory(first, other) for first, *rest in by_base.values() for other in rest
    )
