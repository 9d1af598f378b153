"""Runs in a sandbox, and prints as JSON everything about a folder that a restore must preserve."""

import hashlib
import json
import os
import stat
import sys


def main():
    found, paths, closed = {}, [sys.argv[1]], []
    for path in paths:
        status = os.lstat(path)
        found[path] = said = [stat.filemode(status.st_mode), status.st_uid, status.st_gid]
        if stat.S_ISLNK(status.st_mode):
            said.append(os.readlink(path))
            continue
        is_dir = stat.S_ISDIR(status.st_mode)
        if not os.access(path, os.R_OK | os.X_OK * is_dir):
            closed.append((path, status.st_mode))
            os.chmod(path, 0o700)
        said.append({name: os.getxattr(path, name).hex() for name in os.listxattr(path)})
        if is_dir:
            paths += [f"{path}/{name}" for name in os.listdir(path)]
        elif stat.S_ISREG(status.st_mode):
            with open(path, "rb") as file:
                digest = hashlib.sha256(file.read()).hexdigest()
            said += [status.st_nlink, status.st_mtime_ns, status.st_size, digest]
    for path, mode in reversed(closed):
        os.chmod(path, mode)
    print(json.dumps({path[-300:] + f" {len(path)}": said for path, said in found.items()}))


if __name__ == "__main__":
    main()
