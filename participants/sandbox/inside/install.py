"""Runs once in a new container, as `python -c`: writes the scripts from stdin, and puts the
stand-ins in place of the shells. Prints the home folder."""

from __future__ import annotations

import json
import os
import shutil
import sys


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
    print(home())


if __name__ == "__main__":
    main()
