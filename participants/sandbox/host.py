"""Checks that this host can run an `OverlaySandbox`, and names the cause if it cannot (P25)."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import subprocess
import tempfile
from pathlib import Path

from quiesce.participants.sandbox import bubblewrap
from quiesce.participants.sandbox.port import SandboxError

PROC = Path("/proc")


def check(bwrap: str, scratch: Path, *, overlay: bool) -> None:
    """Raise SandboxError if this host cannot run an `OverlaySandbox`.

    Args:
        scratch: The scratch folder, which need not exist yet.
        overlay: Whether the scratch folder must support overlays.
    """
    existing = next(folder for folder in (scratch, *scratch.parents) if os.path.exists(folder))
    _check_scratch(existing)
    _check_namespaces(bwrap)
    if overlay:
        _check_overlay(bwrap, existing)


def _check_scratch(folder: Path) -> None:
    """Raise SandboxError unless the folder allows writing, user xattrs and executing files."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            try:
                os.setxattr(file.fileno(), "user.quiesce", b"")
            except OSError as error:
                raise SandboxError(
                    f"the file system of {folder} has no user attributes ({error.strerror}), which "
                    "programs and overlays need. Put `scratch` on ext4, XFS or Btrfs, or on a "
                    "tmpfs of Linux 6.6 or newer"
                ) from None
            if os.fstatvfs(file.fileno()).f_flag & os.ST_NOEXEC:
                raise SandboxError(
                    f"{folder} is mounted with noexec, so programs could run no file of theirs. "
                    "Give another `scratch`"
                )
    except OSError as error:
        raise SandboxError(
            f"cannot write to {folder}: {error.strerror}. Give another `scratch`"
        ) from None


@functools.cache  # only a success is cached
def _check_namespaces(bwrap: str) -> None:
    """Raise SandboxError if bubblewrap cannot start a sandbox on this host."""
    _try_out(bwrap)


def _check_overlay(bwrap: str, folder: Path) -> None:
    """Raise SandboxError if bubblewrap cannot mount an overlay from this folder."""
    with tempfile.TemporaryDirectory(dir=folder) as trial:
        lower, upper, work = (tempfile.mkdtemp(dir=trial) for _ in range(3))
        _try_out(bwrap, ("/trial", "--overlay-src", lower, "--overlay", upper, work))


def _try_out(bwrap: str, *mounts: bubblewrap.Mount) -> None:
    """Run `true` in a sandbox with these extra mounts, and raise SandboxError if it fails."""
    command = [*bubblewrap.confined(bwrap, [*bubblewrap.system(), *mounts]), "true"]
    done = subprocess.run(command, env=bubblewrap.ENV, capture_output=True, check=False)
    if done.returncode:
        raise failure(bwrap, done.stderr.decode(errors="replace"))


def failure(bwrap: str, output: str) -> SandboxError:
    """Return an error with bubblewrap's output and its likely cause."""
    cause = _cause(bwrap, output)
    return SandboxError(f"bubblewrap cannot start: {output.strip()[-500:]}{cause and '. '}{cause}")


def _cause(bwrap: str, output: str) -> str:
    """Return the likely cause of bubblewrap's error output and how to fix it, or ""."""
    if "mount proc" in output:
        return (
            f"Parts of /proc are masked here ({', '.join(_masked()[:3])}), so the kernel refuses "
            "a new one. Run the container with `--security-opt systempaths=unconfined` in Docker, "
            "or with `procMount: Unmasked` in Kubernetes"
        )
    if "overlay mount" in output:
        return "With copy_image=False, `scratch` must be neither on NFS nor on an overlay"
    if not re.search(r"namespace|unshare|[ug]id.map|RTM_NEW|make / slave", output):
        return ""
    for setting in ("user/max_user_namespaces", "kernel/unprivileged_userns_clone"):
        if _read(f"sys/{setting}") == "0":
            return f"User namespaces are turned off: raise the sysctl {setting.replace('/', '.')}"
    profile = _read("self/attr/apparmor/current")
    if profile.endswith("(enforce)"):
        return (
            f"The AppArmor profile {profile} confines this process. Allow it user namespaces and "
            "mounts, or run the container with `--security-opt apparmor=unconfined`"
        )
    if _read("sys/kernel/apparmor_restrict_unprivileged_userns") == "1":
        return (
            f"AppArmor restricts user namespaces. Give {bwrap} a profile with the rule `userns,`, "
            "or set the sysctl kernel.apparmor_restrict_unprivileged_userns to 0"
        )
    if "Seccomp:\t2" in _read("self/status"):
        return "A seccomp filter, such as a container's default, may forbid user namespaces"
    return "It needs user namespaces"


def _masked() -> list[str]:
    """Return the mount points that hide parts of /proc."""
    points = [line.split()[4] for line in _read("self/mountinfo").splitlines()]
    return [point for point in points if point.startswith("/proc/") and "binfmt_misc" not in point]


def _read(name: str) -> str:
    """Return the text of a file below /proc, or "" if it cannot be read."""
    with contextlib.suppress(OSError):
        return (PROC / name).read_text(errors="replace").strip()
    return ""
