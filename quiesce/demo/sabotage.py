"""Breaking something on purpose, to show that the audit at the end is not decoration.

Each kind is a function that does the damage, and a row of `KINDS` of the same name that says in
words what it does, and which words the demo's exit message must then contain.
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
    """words: in the demo's exit message."""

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


def told(name: str, done: object) -> str:
    return f"sabotage: {KINDS[name].sentence}: {done}"


async def drop_row(plane: DataPlane) -> str:
    """Clear one training row; returns its key. Raises LookupError when there is none."""
    key = _first(sorted(await plane.keys(TRAIN)), "training row")
    await plane.clear(TRAIN, [key])
    return key


async def stray_row(plane: DataPlane) -> str:
    """Put a copy of a training row under a key that no ledger names; returns the key."""
    tags = await plane.keys(TRAIN)
    key = _first(sorted(tags), "training row")
    row = (await plane.get_rows(TRAIN, [key]))[key]
    await plane.put_rows(TRAIN, {STRAY: row}, tags[key])
    return STRAY


def skip_rollout(rollouts: list[T]) -> T:
    """Take the last rollout out of those to be sent, and return it."""
    _first(rollouts, "rollout")
    return rollouts.pop()


def double_rollout(finished: list[T]) -> T:
    """Count one finished rollout a second time, and return it."""
    finished.append(_first(finished, "finished rollout"))
    return finished[-1]


def leave_tmp(root: Path) -> Path:
    """Make a folder that looks like an unpublished snapshot."""
    folder = root / names.draft_name(Fence("", 999_999, 999_999))
    folder.mkdir()
    return folder


def flip_bit(root: Path) -> Path:
    """Flip one bit in the middle of the largest file of the newest snapshot; returns the file."""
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
    """The tool server, with the first step that it is asked for applied twice. Only that one: a
    rollout that is broken at every step would never finish, and be missed instead of audited."""
    doubled = False

    from starlette.requests import Request

    async def twice(scope: Scope, receive: Receive, send: Send) -> None:
        nonlocal doubled
        if doubled or scope["type"] != "http" or scope["path"] != "/step":
            return await app(scope, receive, send)
        doubled = True
        body = await Request(scope, receive).body()
        await app(dict(scope), _again(body), _nowhere)
        return await app(scope, _again(body), send)

    return twice


def _again(body: bytes) -> Receive:
    async def receive() -> Message:
        return {"type": "http.request", "body": body, "more_body": False}

    return receive


async def _nowhere(_: Message) -> None:
    """The reply to the first of the two calls is lost."""


def _first(found: list[T], what: str) -> T:
    if not found:
        raise LookupError(f"nothing to break: there is no {what} yet")
    return found[0]
