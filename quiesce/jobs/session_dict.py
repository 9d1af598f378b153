"""The codec for an app that keeps its sessions in a dict."""

from __future__ import annotations

import base64
import functools
import uuid
from collections import defaultdict
from collections.abc import MutableMapping
from typing import Any

import cloudpickle
from attrs import define, field
from starlette.datastructures import Headers

from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.asgi import App
from quiesce.storage.upgrade import moved
from quiesce.util.importing import import_object

MIN_KEY_CHARS = 8  # A shorter key may occur in another rollout's call by chance.


@define
class _Owners:
    """Which rollout has which keys of the dict.

    Attributes:
        by_key: The rollout that has created each key, or "" for none.
        doubts: For each rollout, the keys without an owner that appeared during its calls. Each
            has the other calls that were open then, one of which may yet name it.
    """

    by_key: dict[Any, str] = field(repr=False)
    keys: defaultdict[str, set[Any]] = field(factory=lambda: defaultdict(set), repr=False)
    doubts: dict[str, dict[Any, set[object]]] = field(factory=dict, repr=False)
    open_calls: set[object] = field(factory=set)

    def add(self, key: Any, rollout_id: str) -> None:
        self.by_key[key] = rollout_id
        self.keys[rollout_id].add(key)


class SessionDict:
    """A codec that pickles each rollout's entries of an app's dict of sessions.

    An entry belongs to the rollout whose call has created it, and names its key in the request or
    the response. So the keys must be ids, such as UUIDs or the header `x-quiesce-rollout`. The app
    must have no other state of a session. Use it as `Tool(app, codec=SessionDict(SESSIONS))`.

    Args:
        sessions: The dict, which must be at the top level of a module, or its 'module:name'.
    """

    def __init__(self, sessions: MutableMapping[Any, Any] | str) -> None:
        if not isinstance(sessions, MutableMapping | str):
            raise ValueError(
                f"SessionDict needs the app's dict or its 'module:name', not {type(sessions)}."
            )
        self._given = sessions

    @functools.cached_property
    def _sessions(self) -> MutableMapping[Any, Any]:
        sessions = import_object(self._given) if isinstance(self._given, str) else self._given
        if not isinstance(sessions, MutableMapping):
            raise ValueError(f"{self._given} is not a dict of sessions.")
        return sessions

    @functools.cached_property
    def _owners(self) -> _Owners:
        return _Owners(dict.fromkeys(self._sessions, ""))

    def export_session(self, rollout_id: str) -> Any:
        """Return the rollout's entries as a pickle. Raises ValueError if they are not known."""
        owners, sessions = self._owners, self._sessions
        own = {key: sessions[key] for key in owners.keys.get(rollout_id, ()) if key in sessions}
        doubts = [
            calls
            for key, calls in owners.doubts.get(rollout_id, {}).items()
            if key in sessions and key not in owners.by_key
        ]
        if any(calls.isdisjoint(owners.open_calls) for calls in doubts):
            raise ValueError(
                "The app has added a session whose key is not an id that its request or response "
                f"names. Use keys of at least {MIN_KEY_CHARS} characters, or write a codec."
            )
        data = base64.b64encode(cloudpickle.dumps(own)).decode()
        return {"rollout": rollout_id, "pickle": data, "is_known": bool(own or not doubts)}

    def import_session(self, rollout_id: str, state: Any) -> None:
        """Put a rollout's saved entries into the dict."""
        self.drop_session(rollout_id)
        entries = moved.loads(base64.b64decode(state["pickle"]))
        if state["rollout"] in entries:  # A fork has another header.
            entries[rollout_id] = entries.pop(state["rollout"])
        if not state["is_known"] or any(key in self._sessions for key in entries):
            raise ValueError("The session's key was not known yet, or another rollout has it.")
        for key, session in entries.items():
            self._owners.add(key, rollout_id)
            self._sessions[key] = session

    def drop_session(self, rollout_id: str) -> None:
        """Remove the rollout's entries."""
        self._owners.doubts.pop(rollout_id, None)
        for key in self._owners.keys.pop(rollout_id, ()):
            del self._owners.by_key[key]
            self._sessions.pop(key, None)

    def watching(self, app: App) -> App:
        """Return the app, wrapped so that this codec sees which calls create which keys."""
        return functools.partial(self._serve, app, self._owners)

    async def _serve(self, app: App, owners: _Owners, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        texts = [scope["path"].encode(), scope["query_string"]]
        texts += [value for _, value in scope["headers"]]

        def noted(message: Any) -> Any:
            texts.extend(value for _, value in message.get("headers", ()))
            texts.append(message.get("body", b""))
            return message

        async def receiving() -> Any:
            return noted(await receive())

        before = self._unowned()
        owners.open_calls.add(call := object())
        try:
            await app(scope, receiving, lambda message: send(noted(message)))
        finally:
            owners.open_calls.discard(call)
            rollout_id = Headers(scope=scope).get(wire.ROLLOUT, "")
            for key in self._unowned() - before:
                if key == rollout_id or _is_named(key, b"".join(texts)):
                    owners.add(key, rollout_id)
                else:
                    owners.doubts.setdefault(rollout_id, {})[key] = set(owners.open_calls)

    def _unowned(self) -> set[Any]:
        return set(self._sessions).difference(self._owners.by_key)


def _is_named(key: Any, text: bytes) -> bool:
    names = (str(key), key.hex) if isinstance(key, uuid.UUID) else (key,)
    return any(
        isinstance(name, str) and len(name) >= MIN_KEY_CHARS and name.encode() in text
        for name in names
    )
