"""A disk that logs every write and flush in order.

Usage: `python -m tests.crashes.block_log IMAGE LOG DISK`.

DISK, an existing file, becomes a FUSE view of IMAGE. Mount it through a loop device. Each write and
flush is appended to LOG before it is acknowledged to the file system. So once a caller has observed
an effect, every write that led to it is already in the log.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from attrs import frozen

from tests.kills.forkserver import end_with

_HEAD = struct.Struct("<QQ")  # Offset and length. A flush has length 0.
REFUSED = b"a bad block"  # A write with these bytes fails while the file LOG.failing exists.


@frozen
class Write:
    """A log entry. `end` is the log offset at which it ends, and `data` is empty for a flush."""

    end: int
    offset: int
    data: bytes


def written(log: Path) -> Iterator[Write]:
    """Yield the entries of a log, oldest first."""
    content, at = log.read_bytes(), 0
    while at < len(content):
        offset, length = _HEAD.unpack_from(content, at)
        begin, at = at + _HEAD.size, at + _HEAD.size + length
        yield Write(at, offset, content[begin:at])


def serve(image: str, log: str, disk: str) -> None:
    """Serve the disk until it is unmounted. Print "ready" once it can be used."""
    import mfusepy

    class Disk(mfusepy.Operations):
        use_ns = True

        def __init__(self) -> None:
            self.image = os.open(image, os.O_RDWR)
            self.log = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

        def init(self, path: str) -> None:
            print("ready", flush=True)

        def getattr(self, path: str, fh: int | None = None) -> dict[str, Any]:
            if path != "/":
                raise mfusepy.FuseOSError(errno.ENOENT)
            size = os.fstat(self.image).st_size
            return {"st_mode": stat.S_IFREG | 0o600, "st_nlink": 1, "st_size": size}

        def open(self, path: str, flags: int) -> int:
            return 0

        def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
            return os.pread(self.image, size, offset)

        def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
            if REFUSED in data and os.path.exists(f"{log}.failing"):
                raise mfusepy.FuseOSError(errno.EIO)
            os.pwrite(self.image, data, offset)
            self._note(offset, data)
            return len(data)

        def fsync(self, path: str, datasync: int, fh: int) -> int:
            self._note(0, b"")
            return 0

        def _note(self, offset: int, data: bytes) -> None:
            os.writev(self.log, [_HEAD.pack(offset, len(data)), data])

    mfusepy.FUSE(Disk(), disk, foreground=True, nothreads=True)


if __name__ == "__main__":
    end_with(os.getppid())
    serve(*sys.argv[1:])
