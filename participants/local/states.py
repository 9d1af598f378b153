"""Exports a session's state, and verifies it when it is restored."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

from attrs import field, frozen

from quiesce.participants.local import libraries, pickles, references
from quiesce.participants.local.fingerprints import SCALARS, Fingerprint
from quiesce.participants.local.outside_state import OutsideState
from quiesce.participants.local.pickles import Holder
from quiesce.participants.local.sharing import LoadedState, Returned, SharedObjects, Untrusted

_ADDRESS = re.compile(rb"\x8a\x06(.{6})", re.DOTALL)  # how `pickle` writes an integer of 6 bytes


@frozen
class Export:
    """A pickled state.

    Attributes:
        fingerprint: The digest of everything that the pickle may omit. It is "" if there is nothing
            of that kind, and None if no digest was computed.
        has_reply: The pickle also contains the last reply, because the two share an object.
        plain: The state's pickle with copies of everything, which is not stored.
        has_shared: The pickle names objects that other code refers to.
    """

    data: bytes
    fingerprint: str | None
    has_reply: bool = False
    plain: bytes = field(default=b"", repr=False)
    has_shared: bool = False


class StateExporter:
    """Pickles, restores and verifies the state of one environment instance (a session).

    Args:
        holder: The object or dict that holds the state.
        outside: Watches for state outside the session. It is None if the user declared the pickle
            complete, and then nothing is verified.
        parameters: The methods' parameter names, which `leave_out` may mean instead of attributes.
        instance: The object whose methods are called. With `session=`, it is not the holder.

    Attributes:
        is_saved_path: Whether a file or folder is saved with the state, and so may change.
        has_hooks: Whether the user's own hooks save all of it, and decide what a load replaces.
    """

    def __init__(
        self,
        holder: Holder,
        outside: OutsideState | None,
        parameters: Collection[str],
        instance: object,
    ) -> None:
        self.holder, self.is_declared_complete = holder, outside is None
        self._outside, self._parameters = outside, parameters
        self.is_saved_path: Callable[[str], bool] = lambda _: False
        self.has_hooks = outside is None and libraries.has_own_setstate(type(holder.target))
        self._shared = SharedObjects(holder, instance)
        self._first_left_out = holder.left_out()
        self._first: Export | None = None

    def begin_calls(self) -> None:
        """Note the state before an environment's calls, so that `export` can tell what they did."""
        if not self.has_hooks:
            self._shared.begin_call()

    def remember_first(self) -> None:
        """Store the initial state for `reset`. Call this before the session's first call."""
        with suppress(Exception):  # it may have nothing to export yet
            plan = None if self.has_hooks else self._shared.plan_of_constants()
            data = self.holder.export(seen := list[Any]())
            self._first = Export(
                data if plan is None else self._shared.dumps(plan, None, data),
                None if self._outside is None else self._fingerprint(seen),
            )

    def reset(self) -> bool:
        """Put the environment back in its state from before the first call.

        Return False if that fails, or if the result may differ from the original state.
        """
        if self._first is None:
            return False
        try:
            self.holder.set_state(self._loads(self._first, {}).state)
            return self._outside is None or self._current_fingerprint() == self._first.fingerprint
        except Exception:  # noqa: BLE001  a failed load may be why the rollout starts over
            return False

    def export(self, returned: Returned, arguments: Mapping[str, Any]) -> Export:
        """Pickle the state after `begin_calls` and the calls, or raise `Untrusted`.

        Args:
            returned: Has the last call's result, which is included if a copy of it would not do.
            arguments: Those of the last call.
        """
        if self.has_hooks:
            return self.export_copies(returned.value)
        try:
            plan = self._shared.plan(returned, arguments)
            export = self.export_copies(None)
            data = self._shared.dumps(plan, returned.value, export.plain)
        except Untrusted:
            raise
        except Exception as error:
            raise Untrusted(str(error) if isinstance(error, ValueError) else repr(error)) from error
        return Export(data, export.fingerprint, plan.has_reply, export.plain, bool(plan.names))

    def export_copies(self, reply: Any) -> Export:
        """Pickle the state with copies of all its objects, and with a reply that shares one."""
        seen: list[Any] = []
        in_state = set[int]()
        in_reply = references.mutable_ids(reply) - set(map(id, self.holder.outside().values()))
        try:
            plain = self.holder.export(seen, in_state if in_reply else None)
        except Exception as error:
            raise Untrusted(str(error)) from error
        if not self.has_hooks and _has_own_ids(plain, seen):
            raise Untrusted("it has the `id` of one of its objects, which a load would change")
        fingerprint = None
        if self._outside is not None:
            fingerprint = self._fingerprint(seen)
            if reason := self._outside.find_change(self._paths(seen)):
                raise Untrusted(reason)
        if in_reply.isdisjoint(in_state):
            return Export(plain, fingerprint, plain=plain)
        data = pickles.dumps((self.holder.state(), reply), self.holder.outside())
        return Export(data, fingerprint, has_reply=True, plain=plain)

    def restore(
        self, export: Export, arguments: Mapping[str, Any], *, only_verify: bool = False
    ) -> Any:
        """Load a saved state into the environment, and return any call result pickled with it.

        Args:
            arguments: Those of the call that has left the state.
            only_verify: Check the state, and then put the previous one back.

        Raises:
            Untrusted: The loaded state may differ from the saved one. The load is undone.
        """
        holder = self.holder
        loaded = self._loads(export, arguments)
        before = holder.parts()
        undo = None
        if hasattr(holder.target, "__setstate__") and (only_verify or self._outside is not None):
            with suppress(ValueError):  # it may have nothing to export yet
                undo = holder.export()
        shared_before = loaded.update_shared()
        try:
            loaded.arrange_sets()
            holder.set_state(loaded.state)
            if self._outside is not None:
                self._verify(export, self._outside)
        except Untrusted:
            only_verify = True
            raise
        finally:
            if only_verify:
                if undo is not None:
                    holder.set_state(pickles.loads(undo, holder.outside()))
                holder.set_parts(before)
                shared_before.update_shared()
                shared_before.arrange_sets()
        return loaded.reply

    def check_shared(self, data: bytes, arguments: Mapping[str, Any]) -> None:
        """Raise `Untrusted` if a shared object is not as this saved state needs it."""
        self._shared.check(data, arguments)

    def _loads(self, export: Export, arguments: Mapping[str, Any]) -> LoadedState:
        if not self.has_hooks:
            return self._shared.loads(export.data, arguments, has_reply=export.has_reply)
        loaded = pickles.loads(export.data, self.holder.outside())
        return LoadedState(*loaded[:2]) if export.has_reply else LoadedState(loaded)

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


def _has_own_ids(data: bytes, instances: list[Any]) -> bool:
    """Return whether a pickle has the address of one of its instances as an integer."""
    numbers = {int.from_bytes(found, "little") for found in _ADDRESS.findall(data)}
    return bool(numbers) and not numbers.isdisjoint(map(id, instances))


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
