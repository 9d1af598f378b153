"""Copies a Harbor task's artifacts from the agent's sandbox to that of a separate verifier.

Harbor unpacks them in a folder of the host, each at its `location`, and uploads what it then finds
there. Here that folder is only an index of tar archives, so nothing is unpacked on the host.
"""

from __future__ import annotations

import contextlib
import io
import shlex
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import IO, NamedTuple

from quiesce.sandboxes.terminal import commands
from quiesce.sandboxes.terminal.commands import ROOT, CopyFailed, Exec, OutputTooLarge
from quiesce.sandboxes.terminal.harbor_tasks import Artifact
from quiesce.util.daemons import to_daemon

_ARCHIVE = "/.quiesce-artifact.tar"  # not in /tmp, which may be an artifact
_MAX_LINKS = 40  # in one path, as in Linux
_HERE = PurePosixPath()

# These print nothing if the path does not exist. Status 1 means that a file changed meanwhile.
_PACK = """
if [ -d "$1" ]; then tar -cf - {excludes} -C "$1" .
elif [ -f "$1" ]; then tar -chf - -C "$(dirname -- "$1")" "./$(basename -- "$1")"
fi; [ $? -le 1 ]
"""
_UNPACK = f'cat >> {_ARCHIVE} && tar -xf {_ARCHIVE} -C "$1" && rm -f {_ARCHIVE}'
_MAKE_PUBLIC = 'mkdir -p -- "$1" && chmod 777 -- "$1"'
# This keeps the folder itself, which may be the working directory.
EMPTY_FOLDER = (
    '{ [ -d "$1" ] && [ ! -L "$1" ] || rm -f -- "$1"; } && '
    f'{_MAKE_PUBLIC} && rm -rf -- "$1"/* "$1"/.[!.]* "$1"/..?*'
)


class _Entry(NamedTuple):
    archive: tarfile.TarFile
    member: tarfile.TarInfo


class ArtifactStore(contextlib.ExitStack):
    """The artifacts of one rollout, in temporary files that last until the end of a `with` block.

    Its methods raise CopyFailed.
    """

    def __init__(self, artifacts: Sequence[Artifact]) -> None:
        super().__init__()
        self._artifacts = artifacts
        self._locations: list[PurePosixPath] = []
        self._entries: dict[PurePosixPath, _Entry] = {}

    async def download(self, run: Exec, service: str) -> None:
        """Fetch a service's artifacts. As in Harbor, the first of two that overlap wins."""
        for artifact in self._artifacts:
            location = artifact.location
            if artifact.service != service or any(
                location.is_relative_to(other) or other.is_relative_to(location)
                for other in self._locations
            ):
                continue
            self._locations.append(location)
            file = self.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            await _fetch(run, artifact, file)
            if file.tell():
                await to_daemon(self._index, artifact, file)

    def _index(self, artifact: Artifact, file: IO[bytes]) -> None:
        file.seek(0)
        try:
            archive = self.enter_context(tarfile.open(fileobj=file, mode="r:"))  # noqa: SIM115
            members = {PurePosixPath(member.name): member for member in archive}
        except (tarfile.TarError, ValueError) as error:
            raise CopyFailed(f"Cannot read the copy of {artifact.source}: {error}") from None
        for path, member in members.items():
            if not (path.is_absolute() or ".." in path.parts):
                inner = path if _HERE in members else _HERE  # Only a folder has the member ".".
                self._entries[artifact.location / inner] = _Entry(archive, member)

    async def upload(self, run: Exec) -> None:
        """Put each artifact at its source's path. A folder replaces the one that is there."""
        for artifact in self._artifacts:
            source = PurePosixPath(artifact.source)
            entries = {
                path.relative_to(artifact.location): entry
                for path, entry in self._entries.items()
                if path.is_relative_to(artifact.location)
            }
            top = entries.pop(_HERE, None)
            if top and not top.member.isdir():
                await _send(run, {PurePosixPath(source.name): top}, source.parent, _MAKE_PUBLIC)
            elif top or entries:
                await _send(run, entries, source, EMPTY_FOLDER)


async def _fetch(run: Exec, artifact: Artifact, file: IO[bytes]) -> None:
    """Write a tar archive of an artifact to a file, or nothing if the artifact does not exist."""
    excludes = shlex.join(f"--exclude={pattern}" for pattern in artifact.exclude)
    pack = _PACK.format(excludes=excludes)
    try:
        file.write(await commands.copy(run, pack, artifact.source, user=ROOT))
    except OutputTooLarge:
        await commands.copy(run, f"({pack}) > {_ARCHIVE}", artifact.source, user=ROOT)
        async for piece in commands.file_pieces(run, _ARCHIVE):
            file.write(piece)


async def _send(
    run: Exec, entries: Mapping[PurePosixPath, _Entry], folder: PurePosixPath, prepare: str
) -> None:
    """Run the script `prepare` on a folder, and unpack the entries in it."""
    with tempfile.TemporaryFile() as file:
        try:
            await to_daemon(_pack_safely, entries, file)
        except (tarfile.TarError, KeyError, ValueError, RecursionError) as error:
            raise CopyFailed(f"Cannot read the copy of {folder}: {error}") from None
        file.seek(0)
        piece = file.read(commands.PIECE_MIB << 20)
        while following := file.read(commands.PIECE_MIB << 20):
            await commands.copy(run, 'cat >> "$1"', _ARCHIVE, piece, user=ROOT)
            piece = following
    await commands.copy(run, f"{prepare} && {_UNPACK}", str(folder), piece, user=ROOT)


def _pack_safely(entries: Mapping[PurePosixPath, _Entry], file: IO[bytes]) -> None:
    """Write an archive as tarfile's filter "data" would leave it, which is what Harbor uploads.

    It has no owners, setuid bits or special files, and no links that lead out of it. So the agent
    cannot replace the tests, or link its answer to theirs.
    """
    links = {path: entry.member.linkname for path, entry in entries.items() if entry.member.issym()}
    with tarfile.open(fileobj=file, mode="w") as packed:
        for path, (archive, member) in entries.items():
            if any(parent in links for parent in path.parents):
                continue
            safe = tarfile.TarInfo(str(path))
            safe.mtime = member.mtime
            if member.isdir():
                safe.type = tarfile.DIRTYPE
                safe.mode = 0o755
                packed.addfile(safe)
            elif member.issym() and _stays_inside(path, links):
                safe.type = tarfile.SYMTYPE
                safe.linkname = member.linkname
                packed.addfile(safe)
            elif (member.isfile() or member.islnk()) and (data := archive.extractfile(member)):
                safe.mode = member.mode & (0o755 if member.mode & 0o100 else 0o644) | 0o600
                safe.size = data.seek(0, io.SEEK_END)
                if file.tell() + safe.size > commands.MAX_COPY_MIB << 20:
                    raise ValueError(f"it has more than {commands.MAX_COPY_MIB} MiB")
                data.seek(0)
                packed.addfile(safe, data)


def _stays_inside(link: PurePosixPath, links: Mapping[PurePosixPath, str]) -> bool:
    """Return whether a link resolves without leaving the archive that has these links."""
    resolved = _HERE
    remaining = list(link.parts)
    followed = 0
    while remaining:
        part = remaining.pop(0)
        if part.startswith("/") or (part == ".." and resolved == _HERE) or followed > _MAX_LINKS:
            return False
        if part == "..":
            resolved = resolved.parent
        elif resolved / part in links:
            remaining[:0] = PurePosixPath(links[resolved / part]).parts
            followed += 1
        else:
            resolved /= part
    return True
