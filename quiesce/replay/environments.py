"""Saves and restores the objects of `checkpointed` classes in an agent server's runs.

Each call of such an object is a step, whose outcome also has the state that the call has left.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import gc
import inspect
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextvars import Context
from typing import Any, Literal, NoReturn

import msgspec

from quiesce.participants.local import libraries, pickles, references, sharing
from quiesce.participants.local.borrowing import BorrowedObjects
from quiesce.participants.local.pickles import Holder
from quiesce.participants.local.run import warn_once
from quiesce.participants.local.sessions import Declaration
from quiesce.participants.local.sharing import Untrusted
from quiesce.participants.local.states import Export, StateExporter
from quiesce.replay.advice import advise
from quiesce.replay.alarms import interrupted_after
from quiesce.replay.file_changes import FileHistory, Stamps, changed_since, listing
from quiesce.replay.step_values import Ending
from quiesce.storage.journal import binary_deltas
from quiesce.storage.journal.blobs import has_reference
from quiesce.storage.journal.credentials import known_keys
from quiesce.storage.journal.journal import STEP, Entry, Failure
from quiesce.storage.journal.saved_calls import ATTACHED_OBJECT, PICKLED_OBJECT
from quiesce.storage.journal.unrecorded import EVENT, STEP_FILES, Unrecorded
from quiesce.util.logs import logger
from quiesce.util.reply import Reply

log = logger("quiesce.gym.agent")

STATE_HEADER = "x-quiesce-state"
HOOK_TIMEOUT_S = 60.0
ADVICE = (
    "Name what holds no state in `leave_out`, or define __getstate__ and __setstate__. If the "
    "pickle then has all of the state, pass complete=True. For a session on a server, pass "
    'mode="attach" instead, and add a method `attach`.'
)
# Calls a blocking function in the thread that the object belongs to.
InThread = Callable[[Callable[[], Any]], Awaitable[Any]]
# What an object needs before its next live call: nothing, its saved state, or its connection.
Phase = Literal["ready", "unloaded", "detached"]
BY_ID: dict[int, Environment] = {}  # those of live runs, by the id of their holder


class SavedState(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a call has left. `Export` explains the fields that it has too.

    Attributes:
        delta: The pickle as a delta to the one before, or None if there is nothing to load.
        is_gone: The call has closed the session, which then had no state to export.
        connections: The attributes in `leave_out` that only `attach` brings back.
        reply: The pickled result, if it refers to the object itself.
        folder: The run's temporary folder, if the state has files in it or names it.
        files: The changes of those files, which `FileHistory` encodes.
        trees: The entries of that folder that are restored whole.
        links: The places at which a state that hooks have saved refers to other code's objects.
        has_effects: As in `EnvironmentCall`. It is assumed for a state saved without this field.
    """

    delta: bytes | None = None
    fingerprint: str | None = None
    has_reply: bool = False
    is_gone: bool = False
    is_closed: bool = False
    connections: tuple[str, ...] = ()
    reply: bytes | None = None
    folder: str = ""
    files: Sequence[Any] = ()
    trees: Sequence[str] = ()
    has_read_clock: bool = False
    has_effects: bool = True
    links: bytes | None = None

    def as_header(self) -> tuple[str, str]:
        return STATE_HEADER, base64.b64encode(msgspec.msgpack.encode(self)).decode()

    @classmethod
    def of(cls, outcome: Reply | Failure | None) -> SavedState | None:
        text = dict(outcome.headers).get(STATE_HEADER) if isinstance(outcome, Reply) else None
        return None if text is None else msgspec.msgpack.decode(base64.b64decode(text), type=cls)


class Environments:
    """The checkpointed objects of one run."""

    def __init__(self, run: Any) -> None:
        self.run = run
        self.all: list[Environment] = []
        self.open_calls: set[Any] = set()
        self._counts = Counter[str]()

    def add(self, options: Declaration, state: StateExporter, origin: Origin) -> Environment:
        kind = state.holder.kind
        self._counts[kind] += 1
        prefix = ATTACHED_OBJECT if options.mode == "attach" else PICKLED_OBJECT
        name = f"{prefix}{kind}/{self._counts[kind]}"
        self.all.append(environment := Environment(self.run, name, options, state, origin))
        BY_ID[id(environment.target)] = environment
        if state.has_hooks:
            _watch_attributes(environment.target.__class__)
        return environment

    @property
    def have_sessions(self) -> bool:
        """Whether a restore would attach to a session of theirs."""
        return any(each.attaches and each.calls and not each.is_unsaved for each in self.all)

    async def close(self) -> None:
        """End the sessions that the agent has left open, and those that it has replaced."""
        for environment in self.all:
            await environment.close_predecessor(asyncio.to_thread)
            await environment.close(asyncio.to_thread)

    def release(self) -> None:
        for environment in self.all:
            if BY_ID.get(id(environment.target)) is environment:
                del BY_ID[id(environment.target)]
        self.all = []


class Origin(msgspec.Struct, frozen=True):
    """How an object was made.

    Attributes:
        digest: That of its constructor's arguments.
        make: Makes another one like it.
        shares_arguments: Whether that one would refer to objects that this one uses too.
        arguments: Those of the constructor, if the user's own hooks save the object.
    """

    digest: str = ""
    make: Callable[[], object] | None = None
    shares_arguments: bool = False
    arguments: Mapping[str, Any] = {}


class Environment:
    """One checkpointed object. Its calls are made by `EnvironmentCall`.

    Attributes:
        name: The route of its calls in the journal.
        chain: A digest of its finished calls, so that a saved call answers only the same past.
        calls: How many calls the agent has begun.
        has_hooks: Whether the user's own hooks save all of it. They may call a service, so a load
            waits until the state is needed.
        is_plain: Whether its calls are no longer recorded, so that a replay runs them as any code.
        is_unsaved: Whether a state is missing, so that no later one is saved.
    """

    def __init__(
        self, run: Any, name: str, options: Declaration, state: StateExporter, origin: Origin
    ) -> None:
        self.run = run
        self.name = name
        self.options = options
        self.state = state
        self.target = state.holder.target
        self.attaches = options.mode == "attach"
        self.has_hooks = state.has_hooks
        self.phase: Phase = "ready"
        self.chain = origin.digest
        self.calls = 0
        self.replayed_calls = 0
        self.is_plain = False
        self.is_unsaved = False
        self.is_closed = False
        self.is_slow_to_export = False
        self.has_drawn_ids = False
        self.has_effects = False  # whether one of its saved calls has had effects
        self.may_have_old_time = False  # whether a load may have replaced a reading of a clock
        self.has_shared = False  # whether its last export names objects of other code
        self._unloaded_states = 0
        self.origin = msgspec.structs.replace(origin, arguments={})  # They would look shared.
        self.borrowed = BorrowedObjects(state.holder, origin.arguments)
        self._pickle = b""
        self._plain = b""  # It shows whether a call has changed the state.
        self._saved = SavedState()
        self._files = FileHistory()
        self._first_left_out = state.holder.left_out()
        self._temporary_folders: dict[int, Any] = {}
        self._executing: list[None] = []
        self._reviving = asyncio.Lock()
        self._abandoned = [
            entry for entry in run.abandoned_steps if entry.route == name and self.attaches
        ]

    @property
    def saved_calls(self) -> list[Entry]:
        entries = self.run.journal.record().entries
        return [entry for entry in entries if (entry.server, entry.route) == (STEP, self.name)]

    @property
    def is_executing(self) -> bool:
        """Whether one of its methods or hooks is running, whose own calls are part of it."""
        return bool(self._executing)

    @property
    def is_watched(self) -> bool:
        """Whether an access to an attribute is the agent's, and a load could undo it."""
        return self.has_hooks and not (self._executing or self.is_plain or self.is_unsaved)

    @property
    def _is_in_copied_job(self) -> bool:
        """Whether the saved session is that of another folder, whose job may still be using it."""
        return self.run.step_marks is not None and self.run.step_marks.is_copy

    @contextlib.contextmanager
    def executing(self) -> Iterator[None]:
        self._executing.append(None)  # Unlike `+=`, this is safe in threads.
        try:
            yield
        finally:
            self._executing.pop()

    def can_be_recorded(self) -> bool:
        """Decide before the first call whether to record the calls, or treat them as any code."""
        journal = self.run.journal
        if self.saved_calls:
            return True
        if journal.unreplayed or journal.next_event():  # The saved run did not record them.
            return False
        # A hook may have nothing to export yet.
        if self.state.is_declared_complete or libraries.has_own_setstate(type(self.target)):
            return True
        try:
            self.state.export_copies(None)
        except Untrusted as reason:
            what = (
                f"The state of {self.state.holder.kind} is not saved, so a restore makes its calls"
            )
            warn_once(f"{what} again", f"{reason}. {ADVICE}")
            return False
        return True

    def stop_saving(self, reason: str, *, can_repeat: bool = False) -> None:
        """Warn that a state is missing. A restore runs again, unless it can repeat the call."""
        self.is_unsaved = True
        if self.run.over:  # Its calls are interrupted only because it has been stopped or replaced.
            return
        what = f"uses a {self.state.holder.kind} whose state is not saved, because {reason}"
        if can_repeat:
            advise(
                what, "From that call on it counts as undeclared, so a replay repeats its calls."
            )
            return
        self.run.note_unrecorded(STEP_FILES, what)
        advise(what, "After a crash its calls are repeated, with the saved replies of the model.")

    def run_again(self, reason: str) -> NoReturn:
        """Replace the run with one that makes all calls again, and unwind the caller."""
        what = f"uses a {self.state.holder.kind} that cannot be restored, because {reason}"
        run_again: Callable[..., NoReturn] = self.run.run_again
        run_again(Unrecorded(EVENT, what), with_steps=True)

    # -- saving ----------------------------------------------------------------------------------

    def export(
        self, call: Any, ending: Ending, arguments: Mapping[str, Any], files_before: Stamps
    ) -> SavedState:
        """Return what a call has left. Any exception means that this cannot be saved."""
        self.has_effects |= call.has_effects
        in_reply = references.mutable_ids(ending.value)
        if self.has_hooks and not in_reply.isdisjoint(map(id, self.state.holder.parts().values())):
            raise Untrusted("a method returns one of its attributes, which a load would replace")
        try:
            if self.has_hooks or call.overlaps_own:
                export = self.state.export_copies(None if self.has_hooks else ending.value)
            else:
                export = self.state.export(ending, arguments)
        except Untrusted:
            if call.closes and self.state.is_declared_complete:
                return SavedState(is_gone=True, is_closed=True)
            raise
        keys = [key.encode(errors="surrogateescape") for key in known_keys(only_sure=True)]
        reply = None
        if id(self.target) in in_reply and not export.has_reply:
            reply = pickles.dumps(ending.value, self.state.holder.outside())
        links = None
        if self.has_hooks:
            links = self.borrowed.export(call.ordinal, arguments, call.shared_arguments)
        if any(key in (part or b"") for key in keys for part in (export.data, reply, links)):
            raise Untrusted("its state contains a key")
        files = self.run.temporary_files
        found = listing(files.roots())
        changed = changed_since(files_before, found, files.path)
        if call.overlaps_any and changed:
            raise Untrusted("a call changes files while another one is running")
        if call.overlaps_own:
            if export.plain != self._plain or export.has_reply or reply is not None:
                raise Untrusted("a call changes it while another one is running")
            return SavedState(
                is_closed=self.is_closed,
                has_read_clock=call.has_read_clock,
                has_effects=call.has_effects,
            )
        changes, trees = self._files.changes(found, changed, files.path, export.data, keys)
        # A call after `close` has opened no new session unless it has changed the state.
        self.is_closed |= call.was_closed and export.plain == self._plain
        delta = binary_deltas.encode(export.data, self._pickle)
        self._pickle = export.data
        self._plain = export.plain
        self.has_shared = export.has_shared
        left_out = self.state.holder.left_out() if self.attaches else {}
        first = self._first_left_out
        return SavedState(
            delta=delta,
            fingerprint=export.fingerprint,
            has_reply=export.has_reply,
            is_closed=self.is_closed,
            connections=tuple(name for name in left_out if left_out[name] is not first.get(name)),
            reply=reply,
            folder=files.path if trees or files.are_named_in([export.data]) else "",
            files=changes,
            trees=trees,
            has_read_clock=call.has_read_clock,
            has_effects=call.has_effects,
            links=links,
        )

    # -- restoring -------------------------------------------------------------------------------

    def has_shared_objects_of(self, saved: SavedState, arguments: Mapping[str, Any]) -> bool:
        """Return whether the objects that a saved state names are as it needs them."""
        try:
            self.state.check_shared(
                binary_deltas.decode(saved.delta or b"", self._pickle), arguments
            )
        except Exception as error:  # noqa: BLE001  # user classes may raise anything
            # One call may only have to fill a cache, which a new process lacks.
            self._unloaded_states += 1
            if self._unloaded_states > 1:
                self.warn_of_load(error)
            return False
        return True

    def warn_of_load(self, error: Exception) -> None:
        what = f"A saved {self.state.holder.kind} does not load, so its calls repeat"
        Context().run(warn_once, what, f"{described(error)}.")

    def skip(self, saved: SavedState) -> None:
        """Pass over a saved state, because its call has been repeated."""
        self.replayed_calls += 1
        self._pickle = binary_deltas.decode(saved.delta or b"", self._pickle)
        self._plain = self.state.holder.export()

    def restore(self, saved: SavedState, call: int, arguments: Mapping[str, Any]) -> Ending | None:
        """Take the state that a saved call has left, and return its ending if the state has it."""
        self.replayed_calls += 1
        self.is_closed = saved.is_closed
        self.has_effects |= saved.has_effects
        clock = self.run.catch_up
        self.may_have_old_time |= clock.is_observed and not (self.attaches or clock.keeps_date)
        self.run.unconfirmed_sessions.discard(self.name)
        if self.attaches and not self.is_closed:
            self.run.unconfirmed_sessions.add(self.name)
        if saved.folder:
            if not self.run.temporary_files.reclaim(saved.folder):
                raise Untrusted("its temporary folder is in use, or has another path here")
            if saved.files or saved.trees:
                self._files.apply(saved.files, saved.trees)
        if saved.delta is None and not saved.is_gone:
            return None
        self._saved = saved
        self.borrowed.skip_call(call, arguments, saved.links)
        if saved.delta is not None:
            self._pickle = binary_deltas.decode(saved.delta, self._pickle)
        reply = None
        if self.has_hooks or saved.is_gone:
            self.phase = "unloaded"
            self._plain = self._pickle
        else:
            reply = self._load(arguments)
        if self.phase != "ready":
            _watch_attributes(self.target.__class__)
        if saved.reply is not None:
            return Ending(pickles.loads(saved.reply, self.state.holder.outside()))
        return Ending(reply) if saved.has_reply else None

    def _load(self, arguments: Mapping[str, Any]) -> Any:
        saved = self._saved
        self.phase = "ready"  # Its own hooks must be able to use its attributes.
        if saved.is_gone:
            raise Untrusted("it is used after it was closed")
        if self.run.temporary_files.path:
            self._retain_temporary_folders()
        export = Export(self._pickle, saved.fingerprint, saved.has_reply)
        with self.borrowed.loading() if saved.links else contextlib.nullcontext():
            reply = self.state.restore(export, arguments)
        if not self.has_hooks:
            self._plain = self.state.holder.export()
        if self.attaches:
            self.phase = "detached"
        return reply

    def _retain_temporary_folders(self) -> None:
        """Keep each `TemporaryDirectory` from deleting its folder when a copy replaces it."""
        seen = list(self.state.holder.parts().values())
        seen += gc.get_referents(*seen)
        with contextlib.suppress(ValueError):
            if not self.has_hooks:
                self.state.holder.export(seen)
        found = (each for each in seen if isinstance(each, tempfile.TemporaryDirectory))
        self._temporary_folders.update((id(each), each) for each in found)

    def before_access(self, name: str) -> None:
        """Load the state if the agent needs it in the middle of a replay."""
        if name == "__class__" or name in self.options.recorded or self.run.over:
            return
        if self.phase == "unloaded":
            try:
                with self.executing():
                    Context().run(self._load, {})
            except Exception as error:  # noqa: BLE001  # the hook is user code
                self.run_again(f"its state could not be loaded ({type(error).__name__})")
        if self.phase == "detached" and name in self._saved.connections and not self.has_hooks:
            self.run_again(f"the agent uses its {name!r} before it is attached")

    async def revive(self, in_thread: InThread) -> None:
        """Get the object ready for a live call. Any exception means that its session is lost."""
        async with self._reviving:
            if self.attaches and self.phase != "ready" and self.run.on_rerun is None:
                raise Untrusted("it belongs to the rollout that this one was forked from")
            if self.attaches and self.phase != "ready" and self._is_in_copied_job:
                raise Untrusted("it belongs to the job that this one was copied from")
            with self.executing():
                if self.phase == "unloaded":
                    await in_thread(functools.partial(Context().run, self._load, {}))
                if self.phase == "detached":
                    self.phase = "ready"
                    if not self.is_closed:
                        await self._call_hook(self.target, "attach", in_thread)
                        self.run.unconfirmed_sessions.discard(self.name)

    # -- closing ---------------------------------------------------------------------------------

    async def close(self, in_thread: InThread) -> None:
        """Call the `close` hook, unless the agent has."""
        # Loading a snapshot would create a session only to close it.
        has_session = (self.calls or self.is_plain) and (self.attaches or self.phase == "ready")
        if self.options.close is None or self.is_closed or not has_session:
            return
        try:
            async with asyncio.timeout(HOOK_TIMEOUT_S):
                await self.revive(in_thread)
                self.is_closed = True
                with self.executing():
                    await self._call_hook(self.target, self.options.close, in_thread)
        except Exception as error:  # noqa: BLE001  # the hooks are user code
            self._report_unclosed(error, was_attached=self.is_closed)
        self.is_closed = True

    async def close_predecessor(self, in_thread: InThread) -> None:
        """Close the session of the run that this one replaces, through an object of its own."""
        entries, self._abandoned = self._abandoned, []
        state = b""
        is_closed = True
        for entry in entries:
            if not isinstance(entry.outcome, Reply):
                continue
            if has_reference(outcome := self.run.journal.resolved(entry.outcome)):
                return  # Without that blob, the later deltas might name another session.
            if (saved := SavedState.of(outcome)) is None:
                continue
            if saved.delta is not None:
                state = binary_deltas.decode(saved.delta, state)
            is_closed = saved.is_closed
        if is_closed or self.options.close is None or self.origin.make is None:
            return
        if not self.run.owns_saved_sessions:
            return
        was_attached = False
        try:
            old = await in_thread(self.origin.make)
            await in_thread(lambda: sharing.load_alone(Holder(old, self.options.leave_out), state))
            await self._call_hook(old, "attach", in_thread)
            was_attached = True
            await self._call_hook(old, self.options.close, in_thread)
        except Exception as error:  # noqa: BLE001  # the hooks are user code
            self._report_unclosed(error, was_attached=was_attached)

    async def _call_hook(self, target: object, name: str, in_thread: InThread) -> None:
        """Call a method, if the object has it, unrecorded. No time limit of the run counts it."""
        if (method := getattr(type(target), name, None)) is None:
            return
        if inspect.iscoroutinefunction(method):
            async with asyncio.timeout(HOOK_TIMEOUT_S):
                await method(target)
        elif in_thread is on_loop:
            with interrupted_after(HOOK_TIMEOUT_S):
                method(target)
        else:
            try:
                async with asyncio.timeout(HOOK_TIMEOUT_S) as limit:
                    await in_thread(functools.partial(method, target))
            finally:
                self.run.has_stuck_thread |= limit.expired()

    def _report_unclosed(self, error: Exception, *, was_attached: bool) -> None:
        """Warn of a failed `close`. A session that cannot be attached has usually ended."""
        report = log.warning if was_attached else log.debug
        kind = self.state.holder.kind
        report("Could not close a session of %s (%s).", kind, type(error).__name__)


def described(error: Exception) -> str:
    """Describe an error for the journal, which must not get the text of a user's exception."""
    return str(error) if isinstance(error, Untrusted) else type(error).__name__


async def on_loop(work: Callable[[], Any]) -> Any:
    """The `InThread` of an object that belongs to the event loop's thread."""
    return work()


@functools.cache
def _watch_attributes(kind: Any) -> None:
    """Patch a class, so that no code sees an object of it before its saved state is loaded.

    That also shows which parts of the state the agent may have.
    """

    def watched(real: Callable[..., Any]) -> Callable[..., Any]:
        def method(self: object, name: str, *value: Any) -> Any:
            if (environment := BY_ID.get(id(self))) is None:
                return real(self, name, *value)
            if environment.phase != "ready":
                environment.before_access(name)
            result = real(self, name, *value)
            if environment.is_watched and not name.startswith("__"):
                environment.borrowed.note_access(environment.calls, name, *value or [result])
            return result

        return method

    kind.__getattribute__ = watched(kind.__getattribute__)
    kind.__setattr__ = watched(kind.__setattr__)
