"""Installs our scripts in a new container, and replaces its shells with our wrappers.

It runs once, with `python -c`. It reads the scripts from stdin, and prints the home folder and the
mounts as JSON.
"""

from __future__ import annotations

import json
import os
import re
import sys

# The files of these mounts belong to the kernel, not to the container.
VIRTUAL = re.compile(r"/(proc|sys)(/.*)? \S+|.* (devpts|devtmpfs|nsfs|proc|sysfs|cgroup2?)")


def identities(folders: list[str]) -> list[str]:
    """Return an id for each folder that exists. The id does not depend on the process or path."""
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        boot = file.read().strip()
    found = [os.stat(folder) for folder in folders if os.path.isdir(folder)]
    return [f"{boot} {status.st_dev} {status.st_ino}" for status in found]


def home() -> str:
    """Return the home folder, or /tmp if the user has none, as when missing from /etc/passwd."""
    path = os.path.realpath(os.path.expanduser("~"))
    return path if path != "/" and os.path.isdir(path) and os.access(path, os.W_OK) else "/tmp"


def mounts(server_folders: list[str]) -> dict[str, list[str]]:
    """Group the container's mount points by whether they are private and writable.

    `own` is private and writable, `read_only` is private and read-only, and `other` is writable but
    possibly shared. Only the root and overlays count as private, and only if they are not in
    `server_folders`, the ids of the server's own folders.
    """
    roles = {}
    with open("/proc/self/mountinfo", encoding="utf-8", errors="replace") as table:
        for line in table:
            part, point, options = line.split(" ")[3:6]
            point = re.sub(r"\\([0-7]{3})", lambda of: chr(int(of[1], 8)), point)
            kind = line.partition(" - ")[2].split()[0]
            own = point == "/" or ("overlay" in kind and part == "/")
            own = own and not (server_folders and set(identities([point])) & set(server_folders))
            if VIRTUAL.fullmatch(f"{point} {kind}") or not os.path.exists(point):
                roles[point] = ""
            elif options.startswith("rw"):
                roles[point] = "own" if own else "other"
            else:
                roles[point] = "read_only" if own else ""
    wanted = ("own", "read_only", "other")
    return {role: [point for point in roles if roles[point] == role] for role in wanted}


def write(path: str, text: str) -> None:
    """Write an executable file. If the path is a link, such as to busybox, replace the link."""
    with open(f"{path}.new", "w", encoding="utf-8") as file:
        file.write(text)
    os.chmod(f"{path}.new", 0o755)
    os.replace(f"{path}.new", path)


def _shell_paths(name: str) -> list[str]:
    """Return where a shell is on PATH and then in /bin, or nothing if it is not installed."""
    paths = (os.path.join(folder, name) for folder in os.get_exec_path())
    found = next((at for at in paths if os.path.isfile(at) and os.access(at, os.X_OK)), None)
    return [found, f"/bin/{name}"] if found else []


def replace_shells(folder: str, wrappers: dict[str, str]) -> None:
    """Copy the installed shells to `folder`/real, and put their wrappers in their place."""
    import shutil

    places = {name: paths for name in wrappers if (paths := _shell_paths(name))}
    for name, paths in places.items():  # copy all first, because sh may be a link to bash
        shutil.copy(paths[0], f"{folder}/real/{name}")
    for name, paths in places.items():
        for path in paths:
            write(path, wrappers[name])


def main() -> None:
    """Install the scripts and shell wrappers from stdin, and print the home folder and mounts."""
    request = json.load(sys.stdin)
    shells = request["stand_ins"]
    shell_folders = sorted(os.path.dirname(at) for name in shells for at in _shell_paths(name))
    # Refuse to write to folders that are shared with the server.
    for written in (*shell_folders, *request["saved"], home(), "/tmp"):
        if set(identities([written])) & set(request["server"]):
            sys.exit(f"{written} is the server's own folder; a sandbox needs one of its own")
    folder = request["folder"]
    os.makedirs(f"{folder}/real")
    os.symlink(os.path.realpath(sys.executable), f"{folder}/{request['interpreter']}")
    for name, text in request["scripts"].items():
        write(f"{folder}/{name}", text)
    replace_shells(folder, shells)
    print(json.dumps({"home": home(), **mounts(request["server"])}))


if __name__ == "__main__":
    main()
