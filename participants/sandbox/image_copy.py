"""Copies an image for one sandbox.

Only a copy behaves like an ordinary file system. An unprivileged overlay cannot rename the image's
folders, and breaks its hard links on write (P25).
"""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import threading
from pathlib import Path

from quiesce.participants.sandbox.port import SandboxError


class ImageCopier:
    """A thread-safe copier of images. Where reflinks are supported, the copies share their data."""

    def __init__(self, bwrap: str) -> None:
        # An image may have files that their owner cannot read without this capability.
        capable = [bwrap, "--unshare-user", "--cap-add", "CAP_DAC_OVERRIDE", "--bind", "/", "/"]
        self._prefix = [] if os.geteuid() == 0 else capable
        self._lock, self._promised_bytes = threading.Lock(), 0

    def copy(self, image: Path, target: Path) -> None:
        """Copy the image into `target`. Raise SandboxError if space is short or the copy fails."""
        size_bytes = int(self._run(image, "du", "-sB1", image).split()[0])
        with self._lock:
            # A full disk would fail the commands of running programs, and lower their rewards.
            free_bytes = shutil.disk_usage(target).free - self._promised_bytes
            if free_bytes < 2 * size_bytes:
                raise SandboxError(
                    f"no room for a copy of {image}: it has {size_bytes} bytes, and {target} has "
                    f"{max(free_bytes, 0)} left. Give a larger `scratch`, or copy_image=False"
                )
            self._promised_bytes += size_bytes
        try:
            self._run(
                image, "cp", "-aT", "--reflink=auto", "--no-preserve=ownership", image, target
            )
        finally:
            with self._lock:
                self._promised_bytes -= size_bytes
        target.chmod(target.stat().st_mode | stat.S_IRWXU)

    def _run(self, image: Path, *command: str | Path) -> bytes:
        """Run a command that can read the whole image. Return stdout or raise SandboxError."""
        done = subprocess.run([*self._prefix, *command], capture_output=True, check=False)
        if done.returncode:
            why = done.stderr.decode(errors="replace").strip()[-300:]
            raise SandboxError(f"cannot copy the image {image}: {why}")
        return done.stdout
