"""Runs once in a new container, as `python -c`: writes the scripts from stdin, and puts the
stand-ins in place of the shells. Prints the home folder."""

from __future__ import annotations

import json
import os
import shutil
import sys


def identity() -> list[object]:
    """Equal for two processes that have the same /bin/sh."""
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as boot:
        status = os.stat("/bin")
        return [boot.read(), status.st_dev, status.st_ino]


def write(path: str, text: str) -> None:
    """Replaces a link, such as one to busybox, and not what it leads to."""
    with open(f"{path}.new", "w", encoding="utf-8") as file:
        file.write(text)
    os.chmod(f"{path}.new", 0o755)
    os.replace(f"{path}.new", path)


def main() -> None:
    request = json.load(sys.stdin)
    if request["stand_ins"] and identity() == request["server"]:
        sys.exit("this is the server's own /bin, not a sandbox's; its shells stay as they are")
    folder = request["folder"]
    os.makedirs(f"{folder}/real")
    os.symlink(os.path.realpath(sys.executable), f"{folder}/{request['interpreter']}")
    for name, text in request["scripts"].items():
        write(f"{folder}/{name}", text)
    shells = {name: text for name, text in request["stand_ins"].items() if shutil.which(name)}
    places = {name: {f"/bin/{name}", shutil.which(name) or ""} for name in shells}
    for name in shells:  # all before the first is replaced: sh may be a link to bash
        shutil.copy(shutil.which(name) or "", f"{folder}/real/{name}")
    for name, text in shells.items():
        for place in places[name]:
            write(place, text)
    print(os.path.realpath(os.path.expanduser("~")))


if __name__ == "__main__":
    main()
