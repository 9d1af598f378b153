"""Gives a new container the files and names that its Compose file asks for."""

from __future__ import annotations

import contextlib
import os
import stat

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from typing import Any

    Message = dict[str, Any]


def lay_out(request: Message, _: bytes) -> tuple[Message, bytes]:
    """Create `folders`, replace the targets of `copies`, and add `hosts` and `nameservers`."""
    mounts = set(map(os.path.realpath, request["mounts"]))
    for target, source in sorted(request["copies"].items()):
        os.makedirs(os.path.dirname(real := os.path.realpath(target)), exist_ok=True)
        _empty(real, mounts)
        _copy(source, real, mounts)
    for folder in request["folders"]:
        os.makedirs(folder, exist_ok=True)
    if request["hosts"]:
        with open("/etc/hosts", "a+", encoding="utf-8") as file:
            file.seek(0)
            present = file.read().splitlines()  # Containers in one network may share the file.
            file.writelines(f"{line}\n" for line in request["hosts"] if line not in present)
    if request["nameservers"]:
        with open("/etc/resolv.conf", "w", encoding="utf-8") as file:
            file.writelines(f"nameserver {address}\n" for address in request["nameservers"])
    return {}, b""


def _empty(folder: str, mounts: set[str]) -> None:
    """Remove what a mount on this path would hide."""
    for entry in list(os.scandir(folder)) if os.path.isdir(folder) else ():
        if entry.path in mounts:
            continue
        if entry.is_dir(follow_symlinks=False):
            _empty(entry.path, mounts)
            if not os.listdir(entry.path):
                os.rmdir(entry.path)
        else:
            os.remove(entry.path)


def _copy(source: str, target: str, mounts: set[str]) -> None:
    """Copy a file or folder with its owners, modes and times."""
    import shutil

    status = os.lstat(source)
    if stat.S_ISDIR(status.st_mode):
        os.makedirs(target, exist_ok=True)
        for name in os.listdir(source):
            if f"{target}/{name}" not in mounts:
                _copy(f"{source}/{name}", f"{target}/{name}", mounts)
    else:
        shutil.copyfile(source, target, follow_symlinks=False)
    with contextlib.suppress(OSError):  # Without root, the engine maps only some users.
        os.lchown(target, status.st_uid, status.st_gid)
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(target, stat.S_IMODE(status.st_mode))
        os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
