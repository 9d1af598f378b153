"""Runs once in a new container, as `python -c`: writes the scripts from stdin, and puts the
stand-ins in place of the shells. Prints the home folder and the mounts, as JSON."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys

# Their files are the kernel's, not the container's.
VIRTUAL = re.compile(r"/(proc|sys)(/.*)? \S+|.* (devpts|devtmpfs|nsfs|proc|sysfs|cgroup2?)")


def identities(folders: list[str]) -> list[str]:
    """Of those that exist. Equal for two processes that have the same folder, under any name."""
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        boot = file.read().strip()
    found = [os.stat(folder) for folder in folders if os.path.isdir(folder)]
    return [f"{boot} {status.st_dev} {status.st_ino}" for status in found]


def home() -> str:
    """A user without an entry in /etc/passwd has none of its own."""
    path = os.path.realpath(os.path.expanduser("~"))
    return path if path != "/" and os.path.isdir(path) and os.access(path, os.W_OK) else "/tmp"


def mounts(of_the_server: list[str]) -> dict[str, list[str]]:
    """Sort the mount points into the container's `own` writable ones, its `read_only` ones, and
    `other` writable ones. Only its root and its overlays are surely not shared (P23)."""
    roles = {}
    with open("/proc/self/mountinfo", encoding="utf-8", errors="replace") as table:
        for line in table:
            part, point, options = line.split(" ")[3:6]
            point = re.sub(r"\\([0-7]{3})", lambda of: chr(int(of[1], 8)), point)
            kind = line.partition(" - ")[2].split()[0]
            own = point == "/" or ("overlay" in kind and part == "/")
            own = own and not set(identities([point])) & set(of_the_server)
            if VIRTUAL.fullmatch(f"{point} {kind}") or not os.path.exists(point):
                roles[point] = ""
            elif options.startswith("rw"):
                roles[point] = "own" if own else "other"
            else:
                roles[point] = "read_only" if own else ""
    wanted = ("own", "read_only", "other")
    return {role: [point for point in roles if roles[point] == role] for role in wanted}


def write(path: str, text: str) -> None:
    """Replaces a link, such as one to busybox, and not what it leads to."""
    with open(f"{path}.new", "w", encoding="utf-8") as file:
        file.write(text)
    os.chmod(f"{path}.new", 0o755)
    os.replace(f"{path}.new", path)


def main() -> None:
    request = json.load(sys.stdin)
    shells = {name: text for name, text in request["stand_ins"].items() if shutil.which(name)}
    places = {name: {f"/bin/{name}", shutil.which(name) or ""} for name in shells}
    of_shells = sorted(os.path.dirname(place) for name in shells for place in places[name])
    for written in (*of_shells, *request["saved"], home(), "/tmp"):  # P11
        if set(identities([written])) & set(request["server"]):
            sys.exit(f"{written} is the server's own folder; a sandbox needs one of its own")
    folder = request["folder"]
    os.makedirs(f"{folder}/real")
    os.symlink(os.path.realpath(sys.executable), f"{folder}/{request['interpreter']}")
    for name, text in request["scripts"].items():
        write(f"{folder}/{name}", text)
    for name in shells:  # all before the first is replaced: sh may be a link to bash
        shutil.copy(shutil.which(name) or "", f"{folder}/real/{name}")
    for name, text in shells.items():
        for place in places[name]:
            write(place, text)
    print(json.dumps({"home": home(), **mounts(request["server"])}))


if __name__ == "__main__":
    main()
