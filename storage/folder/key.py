"""Finds the signing key, for stores and for the command alike.

It comes from a file that only its owner can read, or from the environment, so `ps` never shows it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
from pathlib import Path

from quiesce.storage.disk import durable
from quiesce.storage.disk.paths import resolve_user_path
from quiesce.storage.format.manifest import is_blank, normalized
from quiesce.util.logs import logger
from quiesce.util.secrets import KEY, environment

log = logger("quiesce.storage")

KEY_FILE = "QUIESCE_KEY_FILE"
MAKE_ONE = "make one: (umask 077; openssl rand -hex 32 > FILE)"
_LIMIT_BYTES = 4096
_LOOKS_LIKE_A_KEY = re.compile(r"\W*([0-9a-fA-F]{32,}|[\w+/-]{20,}=)\W*")


def load_key(key_or_path: bytes | Path | str | None, root: Path | None = None) -> bytes | None:
    """Return the signing key, or None if none is configured.

    `key_or_path` is the key or the path of its file. If it is None, QUIESCE_KEY is used, or else
    QUIESCE_KEY_FILE. Raises OSError for an unusable key, and ValueError for a key file inside
    `root`, where a forger could read it.
    """
    if isinstance(key_or_path, bytes):
        return _validated_key(key_or_path, "key")
    if key_or_path is not None:
        return _read_key_file(key_or_path, "key file", root)
    variables = environment()
    if variables.get(KEY):
        key = _validated_key(os.fsencode(variables[KEY]), KEY)
        if variables.get(KEY_FILE) and not _file_contains_key(variables[KEY_FILE], key):
            log.warning("%s and %s differ; using %s. Unset one of them", KEY, KEY_FILE, KEY)
        return key
    if variables.get(KEY_FILE):
        return _read_key_file(variables[KEY_FILE], KEY_FILE, root)
    for name in (KEY, KEY_FILE):
        if name in variables:  # A secret that failed to arrive must not turn signing off.
            raise OSError(
                errno.EINVAL,
                "this environment variable is set but empty. Fill it in, or unset it",
                name,
            )
    return None


def _file_contains_key(file: str, key: bytes) -> bool:
    with contextlib.suppress(OSError):
        return normalized(_read_key_file(file, KEY_FILE)) == normalized(key)
    return False


def _read_key_file(file: Path | str, source: str, root: Path | None = None) -> bytes:
    """Read a key file that must be private and outside `root`. `source` labels errors."""
    if _LOOKS_LIKE_A_KEY.fullmatch(os.fspath(file)) and not os.path.exists(file):
        why = f"this looks like a key, not a path: put it in {KEY}, or pass it as bytes"
        raise FileNotFoundError(errno.ENOENT, why, source)
    try:
        path = resolve_user_path(file)
    except ValueError as error:
        raise FileNotFoundError(errno.ENOENT, str(error), source) from None
    if root is not None and path.resolve().is_relative_to(root.resolve()):
        raise ValueError(f"the key {path} is inside the snapshot folder {root}. Keep it elsewhere")
    if not durable.exists(path):
        raise FileNotFoundError(errno.ENOENT, f"No such file; {MAKE_ONE}", str(path))
    mode = durable.stat_path(path).st_mode
    if stat.S_ISDIR(mode):
        why = "this is a folder. Give the path of the key file itself"
        raise IsADirectoryError(errno.EISDIR, why, str(path))
    if mode & 0o077:
        why = f"others may use this key, mode {stat.S_IMODE(mode):04o}: chmod 600 it"
        raise PermissionError(errno.EPERM, why, str(path))
    return _validated_key(durable.read_file(path.resolve(), _LIMIT_BYTES), str(path))


def _validated_key(key: bytes, source: str) -> bytes:
    """Strip trailing line breaks and reject an empty key.

    Nothing else is stripped, because existing manifests may be signed with those exact bytes.
    """
    key = key.rstrip(b"\r\n")
    if not key:
        raise OSError(errno.EINVAL, f"the signing key is empty; {MAKE_ONE}", source)
    if is_blank(key):
        log.warning(
            "%s has only whitespace or quotes, so anyone can guess the signing key; %s",
            source,
            MAKE_ONE,
        )
    return key
