"""Maps rollouts to the sessions of a stock resources server, and saves those sessions.

NeMo Gym gives each rollout a session id in a signed cookie, and servers hold their state in
dictionaries keyed by that id. A restored session keeps its id, so the cookie in the agent's journal
still finds it.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, MutableSet
from typing import Any

from quiesce.integrations.nemo_gym.inventory import Keyed, StateInventory
from quiesce.integrations.nemo_gym.pickling import pickled, unpickled
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.asgi import App
from quiesce.servers.resource.codec_queue import is_async
from quiesce.servers.resource.options import SessionCodec

SESSION_ID = "session_id"  # nemo_gym.server_utils.SESSION_ID_KEY
_MARK = wire.ROLLOUT.encode()
_REPORT = "quiesce.report_session"  # key of a callback in a request's ASGI scope


def report_sessions(app: Any) -> None:
    """Patch a FastAPI app's router, so that quiesce learns which session id each call uses.

    An outer wrapper cannot see the session if middleware copies the scope, as in NeMo Gym 0.7.
    """
    routes = app.router.middleware_stack

    async def reporting(scope: Any, receive: Any, send: Any) -> None:
        """Route a request, and report its session before and after."""
        report = scope.get(_REPORT, lambda _: None)
        report(scope)
        try:
            await routes(scope, receive, send)
        finally:
            report(scope)  # a tool may have changed the session id

    app.router.middleware_stack = reporting


def keep_cookies_valid(app: Any) -> None:
    """Let a FastAPI app's session cookies last as long as a snapshot.

    After 14 days the app would otherwise give a restored rollout a new, empty session.
    """
    for middleware in app.user_middleware:
        if "session_cookie" in middleware.kwargs:
            middleware.kwargs["max_age"] = None


def expecting_no_state(app: App, inventory: StateInventory) -> App:
    """Wrap an app that is declared stateless, and warn if its state changes."""
    numbers = itertools.count(1)

    async def watched(scope: Any, receive: Any, send: Any) -> None:
        """Serve a request, and now and then warn if rollouts' calls changed the state."""
        if _MARK not in dict(scope.get("headers", ())):
            await app(scope, receive, send)
            return
        with inventory.call():
            await app(scope, receive, send)
        if next(numbers).bit_count() == 1:  # check after 1, 2, 4, ... calls, to keep the cost low
            inventory.warn_once(
                inventory.unowned_changes(),
                "changes between calls, and nothing of this server is saved. If rollouts depend "
                "on it, give `checkpointed_nemo_server` other `sessions` or a `codec`",
            )

    return watched


class StockSessions:
    """An ASGI wrapper around an unmodified NeMo Gym app, and the `SessionCodec` of its sessions.

    It records the session ids that each rollout's calls have used. There may be several.

    Args:
        codec: A codec that takes session ids instead of rollout ids.
        inventory: That codec's inventory, if it has one.
    """

    def __init__(
        self, app: App, codec: SessionCodec, inventory: StateInventory | None = None
    ) -> None:
        if is_async(codec):
            raise ValueError("A NeMo Gym server's codec cannot be async. Use a plain `def`.")
        self._app, self._codec, self._inventory = app, codec, inventory
        self._ids: dict[str, list[str]] = {}

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Serve a request, and record which session ids its rollout used."""
        inventory = None if scope["type"] == "lifespan" else self._inventory
        used_ids: dict[str, None] = {}

        def report(inner: Any) -> None:
            """Note the session id in this ASGI scope, if it has one."""
            if session_id := inner.get("session", {}).get(SESSION_ID):
                used_ids[session_id] = None
                if inventory:
                    inventory.session_ids.add(session_id)

        rollout_id = dict(scope.get("headers", ())).get(_MARK, b"").decode("latin-1")
        scope[_REPORT] = report
        try:
            with inventory.call() if inventory else contextlib.nullcontext():
                await self._app(scope, receive, send)
        finally:
            report(scope)
            for session_id in used_ids:
                if rollout_id:
                    ids = self._ids.setdefault(rollout_id, [])
                    ids += [session_id] * (session_id not in ids)
                elif inventory:
                    inventory.forget_unless_held(session_id)

    def export_session(self, rollout_id: str) -> Any:
        """Return the state of each session that the rollout has used, by session id."""
        ids = self._ids.get(rollout_id, ())
        return {session_id: self._codec.export_session(session_id) for session_id in ids}

    def import_session(self, rollout_id: str, state: Any) -> None:
        """Replace the rollout's sessions with those in `state`, which is keyed by session id."""
        self.drop_session(rollout_id)
        self._ids[rollout_id] = list(state)
        for session_id, session_state in state.items():
            self._codec.import_session(session_id, session_state)

    def drop_session(self, rollout_id: str) -> None:
        """Delete every session that the rollout has used."""
        for session_id in self._ids.pop(rollout_id, ()):
            self._codec.drop_session(session_id)


class Dictionaries:
    """A codec, by session id, for a server whose state is in dictionaries or sets keyed by that id.

    Values are pickled, so they may be attrs classes, dataclasses, pydantic models, random
    generators or data frames. Objects that a session's values share are still shared after an
    import. The server itself is not copied.

    Args:
        names: The collections to save, or None for all that are found.
        app: The server's FastAPI app.
    """

    def __init__(self, server: Any, names: Iterable[str] | None = None, app: Any = None) -> None:
        self._server, self._names = server, None if names is None else tuple(names)
        self.inventory = StateInventory(server, app)

    def export_session(self, session_id: str) -> str:
        """Pickle the session's entry in each collection. Raises ValueError if it cannot."""
        if self._names is None:
            self._refuse_unowned_changes()
        else:
            self.inventory.warn_once(
                self.inventory.holding(session_id).keys() - self._names,
                "has entries by session id, and is not saved. If rollouts depend on it, add its "
                "name to the `sessions` of `checkpointed_nemo_server`",
            )
        values = {
            name: None if isinstance(collection, MutableSet) else collection[session_id]
            for name, collection in self._holding(session_id).items()
        }
        return pickled(values, self._server)

    def import_session(self, session_id: str, state: Any) -> None:
        """Unpickle a session's entries, and put them back in the server's dictionaries and sets."""
        self.inventory.session_ids.add(session_id)
        for name, value in unpickled(state, self._server).items():
            collection = self._collection(name)
            if isinstance(collection, MutableSet):
                collection.add(session_id)
            else:
                collection[session_id] = value

    def drop_session(self, session_id: str) -> None:
        """Remove the session id from the server's saved dictionaries and sets."""
        for collection in self._holding(session_id).values():
            if isinstance(collection, MutableSet):
                collection.discard(session_id)
            else:
                collection.pop(session_id, None)
        self.inventory.session_ids.discard(session_id)

    def _refuse_unowned_changes(self) -> None:
        """Raise ValueError if a collection changed in a way that no session accounts for.

        Such a change would not be saved. A changed number, such as a counter, only gets a warning.
        """
        if unowned := self.inventory.unowned_changes():
            names = "`, `".join(unowned)
            raise ValueError(
                f"Cannot tell which session the changes to `{names}` belong to. Keep that state "
                "in a dictionary keyed by session id. Or give `checkpointed_nemo_server` the "
                'names of all attributes to save as `sessions`, or pass `sessions="replay"` or a '
                "`codec`."
            )
        self.inventory.warn_once(
            self.inventory.counters(),
            "is a number that all sessions share, and is not saved. If rollouts depend on it, "
            "keep it in a dictionary by session id",
        )

    def _holding(self, session_id: str) -> dict[str, Keyed]:
        """Return the saved collections that contain this session id, by name."""
        if self._names is None:
            return self.inventory.holding(session_id)
        return {
            name: collection
            for name in self._names
            if session_id in (collection := self._collection(name))
        }

    def _collection(self, name: str) -> Keyed:
        """Return the server's dictionary or set of this name, or raise ValueError."""
        found = self.inventory.keyed().get(name)
        collection: Keyed | None = getattr(self._server, name, found)
        if collection is None:
            raise ValueError(
                f"{type(self._server).__name__} has no dictionary `{name}`: check the name, and "
                "create it when the server starts"
            )
        return collection
