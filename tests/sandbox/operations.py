"""Runs file operations in the current folder, given as JSON, and prints how each of them ended."""

import ctypes
import errno
import json
import os
import shutil
import sys

AT_FDCWD, RENAME_EXCHANGE = -100, 2


def exchange(p, q):
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(AT_FDCWD, p.encode(), AT_FDCWD, q.encode(), RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), "")


def append(p, q):
    with open(p, "a") as file:
        file.write(q)


def recreate(p, _):
    shutil.rmtree(p)
    os.mkdir(p)


OPERATIONS = {
    "rename": os.rename,
    "exchange": exchange,
    "link": lambda p, q: os.link(p, q, follow_symlinks=False),
    "symlink": lambda p, q: os.symlink(os.path.basename(p), q),
    "append": append,
    "recreate": recreate,
    "unlink": lambda p, _: os.unlink(p),
    "rmdir": lambda p, _: os.rmdir(p),
    "mkdir": lambda p, _: os.mkdir(p),
    # The owner keeps all permissions, because the plain folder may belong to root.
    "chmod": lambda p, q: os.chmod(p, 0o700 + len(q)),
    "same file": os.path.samefile,
}


def outcome(name, p, q):
    try:
        return OPERATIONS[name](p, q)
    except OSError as error:
        return errno.errorcode.get(error.errno)


if __name__ == "__main__":
    print(json.dumps([outcome(*operation) for operation in json.loads(sys.argv[1])]))
