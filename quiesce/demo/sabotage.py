"""Breaks something on purpose, to show that the final audit really detects errors.

Each kind of sabotage is a function that does the damage, and an entry of the same name in `KINDS`.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from attrs import frozen

from quiesce.fsm.ports.store import Fence
from quiesce.participants.data_plane.plane import TRAIN, DataPlane
from quiesce.storage.format import names

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

T = TypeVar("T")


@frozen
class Kind:
    """A kind of sabotage. `sentence` describes it, and the exit message must contain `words`."""

    sentence: str
    words: tuple[str, ...]


KINDS = {
    "drop_row": Kind("a training row disappears", ("training row", "is missing")),
    "stray_row": Kind("a row appears that no ledger names", ("is a stray",)),
    "double_effect": Kind("a tool call is applied twice", ("applied 2 times",)),
    "leave_tmp": Kind("an unpublished folder stays", ("left unpublished",)),
    "skip_rollout": Kind("a rollout is never sent", ("rollout", "is lost")),
    "double_rollout": Kind("a rollout counts twice", ("rollout", "is doubled")),
    "flip_bit": Kind("a bit flips in the newest snapshot", ("is refused",)),
}
STRAY = "stray_g0"


def announcement(name: str, done: object) -> str:
    """Return the line that announces the deliberate fault `name`. `done` is what it damaged."""
    return f"sabotage: {KINDS[name].sentence}: {done}"


async def drop_row(plane: DataPlane) -> str:
    """Delete one training row and return its key. Raises LookupError if there is none."""
    key = _first(sorted(await plane.keys(TRAIN)), "training row")
    await plane.clear(TRAIN, [key])
    return key


async def stray_row(plane: DataPlane) -> str:
    """Add a training row that belongs to no rollout, for the audit to catch, and return its key."""
    tags = await plane.keys(TRAIN)
    key = _first(sorted(tags), "training row")
    row = (await plane.get_rows(TRAIN, [key]))[key]
    await plane.put_rows(TRAIN, {STRAY: row}, tags[key])
    return STRAY


def skip_rollout(rollouts: list[T]) -> T:
    """Remove and return the last rollout, so that it never runs and the audit reports it lost."""
    _first(rollouts, "rollout")
    return rollouts.pop()


def double_rollout(finished: list[T]) -> T:
    """Count one finished rollout a second time, and return it."""
    finished.append(_first(finished, "finished rollout"))
    return finished[-1]


def leave_tmp(root: Path) -> Path:
    """Create a folder that looks like an unpublished snapshot."""
    folder = root / names.draft_name(Fence("", 999_999, 999_999))
    folder.mkdir()
    return folder


def flip_bit(root: Path) -> Path:
    """Flip one bit in the largest file of the newest snapshot, and return that file."""
    newest = _first(sorted(root.glob("snapshot_*"), reverse=True), "published snapshot")
    files = [path for path in newest.rglob("*") if path.is_file() and path.name != names.MANIFEST]
    target: Path = _first(sorted(files, key=lambda path: -path.stat().st_size), "file with content")
    with target.open("r+b") as file:
        file.seek(target.stat().st_size // 2)
        byte = file.read(1)
        file.seek(-1, 1)
        file.write(bytes([byte[0] ^ 1]))
    return target


def double_effect(app: ASGIApp) -> ASGIApp:
    """Wrap a tool server so that it applies its first /step request twice.

    Only the first is doubled, because a rollout that is broken at every step would never finish,
    and the audit would report it as lost instead.
    """
    doubled = False

    from starlette.requests import Request

    async def twice(scope: Scope, receive: Receive, send: Send) -> None:
        """Pass requests to the app, and send the first /step request to it twice."""
        nonlocal doubled
        if doubled or scope["type"] != "http" or scope["path"] != "/step":
            return await app(scope, receive, send)
        doubled = True
        body = await Request(scope, receive).body()
        await app(dict(scope), _receive_body(body), _discard)
        return await app(scope, _receive_body(body), send)

    return twice


def _receive_body(body: bytes) -> Receive:
    """Return an ASGI `receive` function that delivers this request body."""

    async def receive() -> Message:
        return {"type": "http.request", "body": body, "more_body": False}

    return receive


async def _discard(_: Message) -> None:
    """Act as an ASGI `send` that discards the extra response to a deliberately doubled request."""


def _first(found: list[T], what: str) -> T:
    """Return the first item, or raise LookupError saying that there is no `what` yet."""
    if not found:
        raise LookupError(f"--sabotage has nothing to damage, because there is no {what} yet")
    return found[0]
