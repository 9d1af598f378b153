"""Builds the bubblewrap command line that sets a sandbox's mounts and privileges."""

from __future__ import annotations

import functools
import importlib.util
import marshal
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from attrs import evolve

from quiesce.sandboxes.backends.base import INSTALL_DIR, INTERPRETER, SCRIPTS, shell_wrapper
from quiesce.sandboxes.backends.local import check_hidden
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.backends.private import covers, mountable, private_files, private_paths
from quiesce.sandboxes.backends.workspace import TrackedFolder

Mount = tuple[object, ...]  # the mount point, then the bubblewrap arguments that precede it

HOME, SHARED_MEMORY, USER_ID = "/home/agent", "/dev/shm", "1000"
MIN_VERSION = (0, 11)  # the first version with --overlay
SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64")
# Only these parts of /etc are mounted, because the rest has the host's secrets.
ETC_PATTERNS = (
    "alternatives",
    "ld.so.*",
    "localtime",
    "os-release",
    "ssl/certs",
    "python3*",
    "java-*",
)
GENERATED_FILES = {
    "/etc/passwd": f"agent:x:{USER_ID}:{USER_ID}::{HOME}:/bin/bash\n",
    "/etc/group": f"agent:x:{USER_ID}:\n",
    "/etc/hosts": "127.0.0.1 localhost sandbox\n",
}
ENV = {"PATH": "/usr/local/bin:/usr/bin:/bin", "LANG": "C.UTF-8", "SHELL": "/bin/bash"}
CONFINED = (
    *("--unshare-all", "--unshare-user", "--disable-userns", "--hostname", "sandbox"),
    *("--uid", USER_ID, "--gid", USER_ID, "--cap-drop", "ALL"),
    *("--cap-add", "CAP_DAC_OVERRIDE"),  # for the tool, which saves files of any mode
    *("--as-pid-1", "--new-session", "--die-with-parent", "--chdir", "/"),
)
# If the server is root, the kernel treats the program as the owner of /dev/null and /proc/meminfo,
# so it could change their modes for the whole host. bubblewrap cannot mount a device read-only and
# keep it usable, so /dev is remounted first.
AS_ROOT = (
    *("unshare", "--map-root-user", "--mount", "sh", "-c"),
    *('mount -o remount,bind,ro /dev && exec "$@"', "sh"),
)


def find() -> str:
    """Return the path of bubblewrap. Raise SandboxError if it is missing or too old."""
    path = shutil.which("bwrap")
    if path is None or _version(path) < MIN_VERSION:
        found = "there is none on PATH" if path is None else f"{path} is older"
        raise SandboxError(
            f"OverlaySandbox needs bubblewrap {MIN_VERSION[0]}.{MIN_VERSION[1]} or newer, "
            f"and {found}: "
            "install the package bubblewrap of your distribution or of conda-forge"
        )
    return path


@functools.cache
def _version(path: str) -> tuple[int, ...]:
    """Run `bwrap --version`, and return (major, minor)."""
    output = subprocess.run([path, "--version"], capture_output=True, text=True, check=False).stdout
    return tuple(map(int, re.findall(r"\d+", output)[:2]))


def prepare(
    bwrap: str,
    folder: Path,
    layers: Mapping[str, Path | None],
    read_only: Sequence[Path],
    copy: Callable[[Path, Path, Mapping[str, Path]], None] | None,
) -> tuple[list[str], list[TrackedFolder]]:
    """Prepare `folder` for one sandbox, and return its command line and its tracked folders.

    Args:
        layers: For each sandbox folder to save, the host folder with its initial files (its
            image), or None to start empty. The workspace comes first.
        copy: The function that copies an image with its covers, or None to mount an overlay.
    """
    check_hidden(folder, filter(None, [*layers.values(), *read_only]))
    python = Path(sys.executable).resolve()
    prefix = Path(sys.base_prefix)
    shown = mountable([*read_only, prefix, prefix.resolve(), python])
    mounts = [*system_mounts(), *_host_mounts(shown, private_paths(read_only), folder)]
    mounts += _generated_files(folder)
    tops = []
    for number, (place, image) in enumerate(layers.items()):
        upper, work = folder / f"upper{number}", folder / f"work{number}"
        upper.mkdir()
        top = TrackedFolder(place, "program" if place == HOME and number else "task")
        in_image = covers({".": image}, private_files(read_only), folder) if image else {}
        if image is not None:
            top = evolve(top, lower=f"{INSTALL_DIR}/lower{number}")
            mounts.append((top.lower, "--ro-bind", image))
            mounts += [(f"{top.lower}/{at}", "--ro-bind", cover) for at, cover in in_image.items()]
        if image is not None and copy is None:
            work.mkdir()
            top = evolve(top, upper=f"{INSTALL_DIR}/upper{number}")
            mounts.append((place, "--overlay-src", image, "--overlay", upper, work))
            mounts.append((top.upper, "--ro-bind", upper))
            mounts += [(f"{place}/{at}", "--ro-bind", cover) for at, cover in in_image.items()]
        else:
            if image is not None and copy is not None:
                copy(image, upper, in_image)
            mounts.append((place, "--bind", upper))
        tops.append(top)
    if SHARED_MEMORY not in layers:
        tops.append(TrackedFolder(SHARED_MEMORY, "program"))
    tops.append(TrackedFolder("/dev", "watched"))
    mounts += [(f"{INSTALL_DIR}/{name}", "--ro-bind", script) for name, script in SCRIPTS.items()]
    mounts.append((f"{INSTALL_DIR}/{INTERPRETER}", "--symlink", python))
    return command_line(bwrap, mounts), tops


def _host_mounts(shown: Sequence[Path], private: Collection[Path], folder: Path) -> Iterator[Mount]:
    """Yield the mounts of the host's paths, and those that cover what is private in them."""
    system = [path for path in map(Path, SYSTEM) if not path.is_symlink()]
    covered = covers({str(path): path for path in (*system, *shown)}, private, folder)
    yield from ((place, "--ro-bind", cover) for place, cover in covered.items())
    for path in shown:
        if not any(map(path.is_relative_to, SYSTEM)) or any(map(path.is_relative_to, covered)):
            yield str(path), "--ro-bind", path


def command_line(bwrap: str, mounts: Iterable[Mount]) -> list[str]:
    """Return the command line, to which the sandbox's first command is appended."""
    ordered = sorted(mounts, key=lambda mount: str(mount[0]))  # parents before children
    flat = [str(part) for place, *how in ordered for part in (*how, place)]
    words = [bwrap, *CONFINED, "--proc", "/proc", "--dev", "/dev", *flat, "--remount-ro", "/"]
    return [*AS_ROOT, *words, "--remount-ro", "/proc"] if os.geteuid() == 0 else words


def system_mounts() -> Iterator[Mount]:
    """Yield read-only mounts of the host's system folders."""
    for place in SYSTEM:
        if os.path.islink(place):
            yield place, "--symlink", os.readlink(place)
        elif os.path.isdir(place):
            yield place, "--ro-bind", place
    for pattern in ETC_PATTERNS:
        yield from ((path, "--ro-bind-try", path) for path in Path("/etc").glob(pattern))


@functools.cache
def _bytecode() -> dict[str, bytes]:
    """Compile our scripts once, instead of in every sandbox. Return the .pyc files by name."""
    header = importlib.util.MAGIC_NUMBER + (1).to_bytes(12, "little")  # unchecked, as in PEP 552
    codes = {
        path.stem: compile(path.read_bytes(), name, "exec", dont_inherit=True)
        for name, path in SCRIPTS.items()
    }
    tag = sys.implementation.cache_tag
    return {f"{name}.{tag}.pyc": header + marshal.dumps(code) for name, code in codes.items()}


def _generated_files(folder: Path) -> Iterator[Mount]:
    """Write bytecode, /etc files and shell wrappers into `folder`, and yield their mounts."""
    (folder / "bytecode").mkdir()
    for name, data in _bytecode().items():
        (folder / "bytecode" / name).write_bytes(data)
    yield f"{INSTALL_DIR}/__pycache__", "--ro-bind", folder / "bytecode"
    texts = dict(GENERATED_FILES)
    for shell in ("sh", "bash"):  # where sh is bash, the second replaces the first
        if (real := Path("/bin", shell).resolve()).is_file():
            texts[str(real)] = shell_wrapper(shell)
            yield f"{INSTALL_DIR}/real/{shell}", "--ro-bind", real
    for number, (place, text) in enumerate(texts.items()):
        (file := folder / f"file{number}").write_text(text, encoding="utf-8")
        file.chmod(0o755)
        yield place, "--ro-bind", file
