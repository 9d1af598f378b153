"""Resolves paths that users type, and catches common mistakes in them."""

from __future__ import annotations

import os
import re
from pathlib import Path

from quiesce.util.logs import logger
from quiesce.util.secrets import redacted_url

log = logger("quiesce.storage")

_URL = re.compile(r"\s*[A-Za-z][A-Za-z0-9+]+:/")  # `Path` collapses "//" to "/".
_VARIABLE = re.compile(r"\$[A-Za-z_]\w*|\$\{[^}]*\}|\$\([^)]*\)|%[A-Z_]{3,}%")


def resolve_user_path(user_path: os.PathLike[str] | str) -> Path:
    """Return the absolute path with `~` expanded, or raise ValueError for an obvious mistake.

    A suspicious path that exists is used as is, with a warning, because it may hold snapshots.
    """
    text = os.fspath(user_path)
    if not text.strip():
        raise ValueError("the path is empty: is a variable unset? For the current folder, pass '.'")
    if text.startswith("~") and (os.path.isfile(text) or is_root(text)):
        log.warning(
            "Using %s because it exists, instead of expanding ~ to the home folder",
            os.path.abspath(text),
        )
        return Path(text).absolute()
    path = Path(os.path.expanduser(text))
    if why := _mistake(os.path.expanduser(text)):
        suspicious = next((p for p in reversed(path.parents) if _mistake(str(p))), path)
        if not os.path.lexists(suspicious):
            raise ValueError(why)
        log.warning("%s. Using the path as it is, because it exists", why)
    return path.absolute()


def is_root(path: Path | str) -> bool:
    """Return whether the folder has a `root.json`, or False if it cannot be read."""
    return os.path.isfile(os.path.join(path, "root.json"))


def is_url(text: str) -> bool:
    return _URL.match(text) is not None


def unexpanded(text: str) -> str | None:
    """Return a message about the first unexpanded variable in a path or URL, or None."""
    found = _VARIABLE.search(text)
    return found and f"{text!r} has the unexpanded variable {found[0]}: put its value there"


def _mistake(text: str) -> str | None:
    """Return why the text is probably not the intended path, such as a URL, or None."""
    if is_url(text):
        return (
            f"{redacted_url(text)} is a URL, not a path: a bucket needs "
            f"quiesce.object_store.BucketStore(URL, staging=FOLDER)"
        )
    if text != text.strip() or text[0] + text[-1] in ('""', "''"):
        return f"{text!r} has blanks or quotes around it: remove them"
    return unexpanded(text)
