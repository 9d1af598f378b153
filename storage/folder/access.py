"""File permissions in a root, which all follow from one `access` setting (F7)."""

from __future__ import annotations

import grp
import os
import pwd
import shlex
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Literal

from attrs import frozen

from quiesce.storage.disk import durable

Access = Literal["private", "group", "group_write"]


@frozen
class Modes:
    """The modes of new directories and files. An existing setgid bit is always preserved."""

    directory: int
    file: int


# With setgid, new files belong to the root's group instead of their writer's.
MODES: Mapping[Access, Modes] = {
    "private": Modes(0o700, 0o600),
    "group": Modes(stat.S_ISGID | 0o750, 0o640),
    "group_write": Modes(stat.S_ISGID | 0o770, 0o660),
}


def modes_for(access: Access) -> Modes:
    """Return the modes for an access setting, or raise ValueError for an unknown one."""
    if access not in MODES:
        raise ValueError(f"access must be one of {', '.join(MODES)}, not {access!r}")
    return MODES[access]


def describe_owner(root: os.stat_result, uid: int) -> str:
    """Describe a file's owner and mode for a message, or return "" if `uid` owns it."""
    if root.st_uid == uid:
        return ""
    mode = stat.S_IMODE(root.st_mode)
    return (
        f"owned by {_describe_user(root.st_uid)} with mode {mode:04o}, but this process runs as "
        f"{_describe_user(uid)}"
    )


def access_warnings(root: os.stat_result, access: Access, uid: int) -> list[str]:
    """Return warnings, with fixes, if an existing root's owner or mode does not suit `access`.

    The root's own owner, group and mode are up to the operator, and are never changed.
    """
    warnings = []
    if access == "private":
        if root.st_uid != uid:
            warnings.append(
                f"the folder is {describe_owner(root, uid)}. Only that user can read what is "
                "written here now. To share it, use access='group' or 'group_write'"
            )
        return warnings
    wanted = modes_for(access).directory & (stat.S_ISGID | 0o070)
    if missing := wanted & ~root.st_mode:
        bits = "".join(
            letter
            for letter, bit in (("r", 0o040), ("w", 0o020), ("x", 0o010), ("s", stat.S_ISGID))
            if missing & bit
        )
        warnings.append(
            f"access={access!r}, but the root itself is mode {stat.S_IMODE(root.st_mode):04o}, "
            f"group {_describe_group(root.st_gid)}: chmod g+{bits} it, if that is the team's group"
        )
    return warnings


def infer_access(root: Path) -> Access:
    """Infer a root's access setting from the mode of `root.json`, defaulting to "private"."""
    identity = root / "root.json"
    mode = durable.stat_path(identity).st_mode if durable.exists(identity) else 0
    return next((access for access, info in MODES.items() if info.file == mode & 0o660), "private")


def sign_command(root: Path | str) -> str:
    """Return the shell command that signs the root's snapshots."""
    return f"quiesce sign {shlex.quote(str(root))}"


def how_to_sign(root: Path | str) -> str:
    """Return advice on signing the root's snapshots, for use in a message."""
    return f"set QUIESCE_KEY_FILE and run: {sign_command(root)}"


def exposure_warning(root: Path, access: Access, *, signed: bool, name: str = "") -> str:
    """Return a warning if unintended users can write to the root or replace it, or else "".

    The warning names the folders, the risk and the commands that fix it. Such permissions are
    tolerated, because container volumes are often world-writable. `signed` says whether
    snapshots are signed, which lowers the risk. `name` is the bucket's URL if `root` is its local
    copy.
    """
    found = dict(_exposed_folders(root, access))
    if not found:
        return ""
    can = "run code where a snapshot is restored"
    ends = "; ".join(dict.fromkeys(found.values()))
    if signed:
        can = "delete snapshots, or have an older one restored"
    else:
        ends += f", or {how_to_sign(name or root)}"
    return f"others may write to {', '.join(found)}, and so {can}: {ends}"


def _exposed_folders(root: Path, access: Access) -> Iterator[tuple[str, str]]:
    """Yield each folder that unintended users can write to, with the command that fixes it."""
    info = durable.stat_path(root)
    team = info.st_gid if access == "group_write" else None
    if (mode := _exposed_mode(root, team)) is not None:
        yield f"{root} (mode {mode:04o})", f"chmod {modes_for(access).directory:o} {root}"
    for path in dict.fromkeys((*root.parents, *root.resolve().parents)):
        mode = _exposed_mode(path, team)
        # With the sticky bit, users can rename only their own entries.
        if mode is not None and not mode & stat.S_ISVTX:
            yield f"{path} (mode {mode:04o})", f"chmod +t {path}"


def _exposed_mode(path: Path, team: int | None) -> int | None:
    """Return the mode if users besides the owner and the group `team` can write, or else None."""
    try:
        status = durable.stat_path(path)
    except OSError:  # It does not exist yet, or is not accessible.
        return None
    group = (
        bool(status.st_mode & stat.S_IWGRP)
        and status.st_gid != team
        and not _has_private_group(status)
    )
    return stat.S_IMODE(status.st_mode) if group or status.st_mode & stat.S_IWOTH else None


def _has_private_group(status: os.stat_result) -> bool:
    """Return whether the file's group is its owner's private group, as many systems set up."""
    try:
        owner, group = pwd.getpwuid(status.st_uid).pw_name, grp.getgrgid(status.st_gid)
    except KeyError:
        return False
    return group.gr_name == owner and {owner}.issuperset(group.gr_mem)


def _describe_user(uid: int) -> str:
    try:
        return f"{pwd.getpwuid(uid).pw_name} (uid {uid})"
    except KeyError:
        return f"uid {uid}"


def _describe_group(gid: int) -> str:
    try:
        return f"{grp.getgrgid(gid).gr_name} (gid {gid})"
    except KeyError:
        return f"gid {gid}"
