"""Harbor's environment interface, on top of one function that runs a command."""

from __future__ import annotations

import contextlib
import shutil
import tarfile
import tempfile
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import IO

from harbor.environments import base

from quiesce.sandboxes.backends.port import ExecRequest, ExecResult
from quiesce.sandboxes.terminal import commands
from quiesce.util.daemons import to_daemon

_MAKE_LOG_FOLDERS = 'mkdir -p "$1" && cd "$1" && mkdir -pm 777 agent verifier artifacts'


class CommandEnvironment(base.BaseEnvironment):  # type: ignore[misc]
    """An environment whose files travel through the input and output of commands."""

    @abstractmethod
    async def _run(self, request: ExecRequest) -> ExecResult:
        """Run a command in the sandbox."""

    @staticmethod
    def type() -> str:
        return "quiesce"

    def _validate_definition(self) -> None:
        """Accept any task."""

    async def start(self, force_build: bool) -> None:  # noqa: ARG002
        await self._copy(_MAKE_LOG_FOLDERS, "/logs")

    async def stop(self, delete: bool) -> None:
        """Leave the sandbox to its owner."""

    async def exec(
        self,
        command: str,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        timeout_sec: int | None = None,
        user: str | int | None = None,
    ) -> base.ExecResult:
        user = self._resolve_user(user)
        request = ExecRequest(
            commands.bash(command), cwd=cwd, env=self._merge_env(env) or {},
            user=None if user is None else str(user), timeout_s=timeout_sec or None,
        )  # fmt: skip
        ended = await self._run(request)
        if ended.timed_out:
            raise RuntimeError(f"Command timed out after {timeout_sec} seconds")
        return base.ExecResult(
            stdout=ended.stdout.decode(errors="replace"),
            stderr=ended.stderr.decode(errors="replace"),
            return_code=ended.code if ended.code >= 0 else 128 - ended.code,
        )

    async def _copy(self, how: str, path: str, data: bytes = b"") -> bytes:
        return await commands.copy(self._run, how, str(path), data, user=commands.ROOT)

    async def upload_file(self, source_path: Path | str, target_path: str) -> None:
        data, mode = _read(Path(source_path))
        await self._copy(f'{commands.WRITE_FILE} && chmod {mode:o} "$1"', target_path, data)

    async def upload_dir(self, source_dir: Path | str, target_dir: str) -> None:
        await self._copy(commands.UNPACK_FOLDER, target_dir, commands.packed(Path(source_dir)))

    async def download_file(self, source_path: str, target_path: Path | str) -> None:
        async with self._downloaded(commands.READ_FILE, commands.file_pieces, source_path) as file:
            _write(Path(target_path), file)
        # A separate verifier may run the file.
        is_program = ExecRequest(
            commands.script('[ -x "$1" ]', str(source_path)), user=commands.ROOT
        )
        if (await self._run(is_program)).code == 0:
            await to_daemon(Path(target_path).chmod, 0o755)

    async def download_dir(self, source_dir: str, target_dir: Path | str) -> None:
        async with self._downloaded(
            commands.PACK_FOLDER, commands.folder_pieces, source_dir
        ) as file:
            with tarfile.open(fileobj=file) as archive:
                archive.extractall(target_dir, filter=_safe_member)

    @contextlib.asynccontextmanager
    async def _downloaded(
        self, how: str, pieces: Callable[[commands.Exec, str], AsyncIterator[bytes]], path: str
    ) -> AsyncIterator[IO[bytes]]:
        """Yield a temporary file with the output of `how`, or of `pieces` if that is too large."""
        with tempfile.TemporaryFile() as file:
            try:
                file.write(await self._copy(how, path))
            except commands.OutputTooLarge:
                async for piece in pieces(self._run, str(path)):
                    file.write(piece)
            file.seek(0)
            yield file


def _safe_member(member: tarfile.TarInfo, folder: str) -> tarfile.TarInfo | None:
    """Skip what Harbor's filter refuses, such as an absolute link, instead of losing the rest."""
    try:
        safe: tarfile.TarInfo | None = base.transfer_tar_filter(member, folder)
    except tarfile.FilterError:
        return None
    return safe


def _read(path: Path) -> tuple[bytes, int]:
    """Return a file's bytes and its permission bits."""
    return path.read_bytes(), path.stat().st_mode & 0o777


def _write(path: Path, source: IO[bytes]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        shutil.copyfileobj(source, file)
