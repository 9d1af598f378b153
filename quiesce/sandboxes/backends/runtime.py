"""A small copy of this Python with its libraries, which runs our scripts in any Linux image.

It starts through its own dynamic loader, so the image needs neither Python nor the same libc.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import py_compile
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from quiesce.sandboxes.backends.base import INSTALL_DIR, INTERPRETER, SCRIPTS
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.backends.scratch import Scratch

# The command that starts it, once its folder is mounted at INSTALL_DIR.
PYTHON = (
    *(f"{INSTALL_DIR}/{INTERPRETER}", "--library-path", f"{INSTALL_DIR}/lib"),
    *(f"{INSTALL_DIR}/bin/{INTERPRETER}", "-Xutf8"),
)
TOOL = (*PYTHON, "-ISB", f"{INSTALL_DIR}/tool.py")
MOUNT_POINTS = ("host", "real")
_STDLIB = f"{sys.platlibdir}/python{sys.version_info.major}.{sys.version_info.minor}"
# Checkpoints need the C extensions that any release has loaded, so never shorten these imports.
_LIST_MODULES = """
import sys
sys.path.insert(0, sys.argv[1])
import tool, shell
import array, base64, ctypes, hashlib, json, shutil, socket, struct, subprocess, warnings, zlib
import encodings.ascii, encodings.idna, encodings.latin_1
specs = filter(None, (getattr(module, "__spec__", None) for module in sys.modules.values()))
print(json.dumps({spec.name: spec.origin for spec in specs if spec.has_location}))
"""


def build(scratch: Scratch) -> Path:
    """Return the runtime's folder, creating it if necessary. Its name is a digest of its files."""
    sources, digest = _sources(), _digest(json.dumps(_digests(), sort_keys=True).encode())
    with scratch.locked():
        folder = scratch.path / digest
        # A cleaner of temporary files may have removed a part.
        if not all((folder / name).exists() for name in (*sources, *MOUNT_POINTS)):
            shutil.rmtree(folder, ignore_errors=True)
            with tempfile.TemporaryDirectory(dir=scratch.path) as draft:
                _copy(sources, Path(draft, digest))
                Path(draft, digest).rename(folder)
    return folder


def binary_digests() -> dict[str, str]:
    """Return the digests of the runtime's files that a process maps into its memory, by name.

    A checkpoint depends on only these, because it already holds the scripts that it runs.
    """
    return {
        name: digest for name, digest in _digests().items() if not name.endswith((".py", ".pyc"))
    }


@functools.cache
def _digests() -> dict[str, str]:
    return {name: _digest(Path(source).read_bytes()) for name, source in _sources().items()}


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _copy(sources: dict[str, str], folder: Path) -> None:
    for name in (*MOUNT_POINTS, f"{_STDLIB}/lib-dynload"):
        (folder / name).mkdir(parents=True)
    for name, source in sources.items():
        (target := folder / name).parent.mkdir(parents=True, exist_ok=True)
        if name.endswith(".pyc"):
            py_compile.compile(source, str(target), name, doraise=True)
        else:
            shutil.copyfile(source, target)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755)
        os.utime(path, (0, 0))


@functools.cache
def _sources() -> dict[str, str]:
    """Return the host's file for each of the runtime's files."""
    python, scripts = os.path.realpath(sys.executable), SCRIPTS["tool.py"].parent
    sources = {f"bin/{INTERPRETER}": python, f"{_STDLIB}/os.pyc": os.__file__}
    sources |= {name: str(SCRIPTS[name]) for name in ("tool.py", "shell.py")}
    if (alias := Path(os.__file__).parent / "collections/abc.py").exists():
        sources[f"{_STDLIB}/collections/abc.pyc"] = str(alias)  # it replaces itself in sys.modules
    binaries = [python]
    for module, file in json.loads(_output(python, "-ISBc", _LIST_MODULES, str(scripts))).items():
        if file.endswith(".py"):
            package = "/__init__" if file.endswith("/__init__.py") else ""
            sources[f"{_STDLIB}/{module.replace('.', '/')}{package}.pyc"] = file
        else:
            sources[f"{_STDLIB}/lib-dynload/{os.path.basename(file)}"] = file
            binaries.append(file)
    for library in re.findall(r"(?:\t|=> )(/(?:(?!=>).)*) \(0x", _output("ldd", *binaries)):
        name = os.path.basename(library)
        sources[INTERPRETER if re.match(r"ld(-|64\.)", name) else f"lib/{name}"] = library
    return sources


def _output(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise SandboxError(
            f"cannot copy {sys.executable} for use in containers: {error}. "
            "Use a dynamically linked Python on Linux with glibc"
        ) from None
