"""Shell commands that work in any sandbox: a persistent shell, copies, and a clean copy."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import secrets
import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.sandboxes.backends.base import as_list, inside_path
from quiesce.sandboxes.backends.failures import start_sandbox, stop_sandbox
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    ExecRequest,
    ExecResult,
    Launch,
    SandboxError,
)
from quiesce.storage.disk.contents import Contents

Exec = Callable[[ExecRequest], Awaitable[ExecResult]]

# Each of these scripts takes a path as its argument.
READ_FILE = 'cat -- "$1"'
WRITE_FILE = 'mkdir -p -- "$(dirname -- "$1")" && cat > "$1"'
PACK_FOLDER = 'tar -cf - -C "$1" .; [ $? -le 1 ]'  # 1 means that a file changed meanwhile
UNPACK_FOLDER = 'mkdir -p -- "$1" && tar -xf - -C "$1"'

ROOT, NOT_STARTED = "0", 126
PIECE_MIB, MAX_COPY_MIB = 32, 16_384
_ARCHIVE = "/tmp/.quiesce-copy.tar"
_DISK_ERRORS = ("No space left on device", "quota exceeded", "Input/output error")
_MISSING_TOOLS = "for t in cat chmod dd mkdir rm tar; do command -v $t >/dev/null || echo $t; done"

# The shell reads a line from a FIFO for each command. It has a process group of its own, so it
# outlives this script. Each command gets a new output file, as background jobs keep the old one.
#
# The shell writes one line to `done` when it starts, and one with the status of each command. A
# `read` that times out can lose what it has read, so the timed wait is on `wake`, which is only a
# hint. The shell uses `builtin` and reports at the top of its loop, because a command may redefine
# `echo` or call `continue`.
#
# `traps` and `seeded` tell shell_state.py what a command cannot see.
#
# A restored sandbox may have a shell that _RECORDED_SHELL started. That one never writes to `wake`,
# and leaves every status in the file `code`.
SHELL_FUNCTIONS = r"""
d=/tmp/.quiesce-shell
setup="trap 'echo \$? > $d/code' EXIT; shopt -s expand_aliases"
alive() { read -r _ _ state _ < /proc/$pid/stat && [ $state != Z ]; } 2>/dev/null
receive() {
  code=
  until read -t 0 -u 9 || ! alive; do read -rt 0.2 -u 6 _; done
  read -t 0 -u 9 && read -ru 9 code
}
connect() {
  # After a restore, another process may have the id of a shell that has exited.
  { read -r pid < $d/pid && alive && [ -p $d/go ] && [ -p $d/done ] &&
    for _ in 0 1 2; do read -rd '' word; done < /proc/$pid/cmdline; } 2>/dev/null &&
    [[ $word == "$setup"* ]] || return
  [ -p $d/wake ] || mkfifo $d/wake || exit 126
  exec 6<>$d/wake 8<>$d/go 9<>$d/done
}
start() {  # Each subshell uses up a process id, until the shell gets at least the id $1.
  if [ -d $d ]; then rm -rf $d/*; else mkdir -p $d; fi
  mkfifo $d/go $d/done $d/wake || exit 126
  exec 6<>$d/wake 8<>$d/go 9<>$d/done
  until (
    ((BASHPID + 1 >= $1)) || exit
    set -m
    bash -c "$setup
      exec 29<>$d/wake 30<>$d/go 31<>$d/done
      while builtin echo \"\$?\" >&31 && builtin echo >&29; do
        until TMOUT= builtin read -ru 30 _; do ((\$? > 128)) || builtin exit; done
        builtin trap -p DEBUG RETURN CHLD >|$d/traps || builtin :
        for _ in 1; do . $d/command; done >|$d/output 2>&1 29<&- 30<&- 31<&-
      done" </dev/null >/dev/null 2>&1 6<&- 8<&- 9<&- &
    pid=$!; echo $pid > $d/pid; disown; set +m
    receive; exit 0
  ); do :; done
  read -r pid < $d/pid
}
send() {
  while read -t 0 -u 6; do read -ru 6 _; done
  printf '%s\n' "$1" > $d/command; : > $d/output
  exec 7<$d/output; echo >&8
  receive
}
"""
# A restored shell needs its old id, and the start of a container uses up a varying number of ids.
_FIRST_SHELL_PID = 32
_SHELL = rf"""{SHELL_FUNCTIONS}
connect || start {_FIRST_SHELL_PID}
rm -f $d/code $d/output
echo " " /proc/[0-9]* " " > $d/older
[[ $1 != *RANDOM=* ]] || : > $d/seeded
send "$1"
{{ : > $d/older; }} 2>/dev/null
cat <&7; [ "$code" ] || read -r code 2>/dev/null < $d/code; exit ${{code:-137}}
"""
_SHELL_PROCESS = "bash -c trap 'echo $? > /tmp/.quiesce-shell/code' EXIT"  # in its command line

# Requests name the persistent shell by this text, and `execute` runs _SHELL in its place. Journals
# hold the digests of requests, so it must not change.
_RECORDED_SHELL = r"""
d=/tmp/.quiesce-shell
alive() { read -r pid < $d/pid && read -r _ _ state _ < /proc/$pid/stat && [ $state != Z ]; }
if ! { alive && [ -p $d/go ]; } 2>/dev/null; then
  rm -rf $d; mkdir -p $d && mkfifo $d/go $d/done || exit 126
  set -m
  bash -c "trap 'echo \$? > $d/code' EXIT; shopt -s expand_aliases; exec 98<>$d/go 99<>$d/done
    while :; do read -ru 98 _ || continue
      for _ in 1; do . $d/command; done >$d/output 2>&1 98<&- 99<&-; echo \$? > $d/code; echo >&99
    done" </dev/null >/dev/null 2>&1 &
  echo $! > $d/pid; disown; set +m
fi
rm -f $d/code $d/output; printf '%s\n' "$1" > $d/command; : > $d/output
exec 7<$d/output 8<>$d/go 9<>$d/done; echo >&8
until read -rt 0.2 -u 9 _; do alive 2>/dev/null || break; done
cat <&7; read -r code 2>/dev/null < $d/code; exit ${code:-137}
"""
IN_SHELL = ("bash", "-c", _RECORDED_SHELL, "bash")  # followed by a command line
# Kills the shell and what its last command has started. Those are the processes that `older` does
# not list, and whose parent is killed or has left them in the shell's session. They are stopped
# first, so that none starts another process or loses its parent meanwhile.
_KILL_SHELL = r"""
d=/tmp/.quiesce-shell
relatives() { read -r line < $1/stat && set -- ${line##*) } && parent=$2 session=$4; } 2>/dev/null
read -r pid < $d/pid && relatives /proc/$pid || exit
IFS= read -r older < $d/older || printf -v older ' %s ' /proc/[0-9]*  # if no command has begun
kill -STOP $pid; stopped=" $pid "; shell_session=$session
until [ "$stopped" = "$before" ]; do
  before=$stopped
  for process in /proc/[0-9]*; do
    [[ $older != *" $process "* && $stopped != *" ${process#/proc/} "* ]] || continue
    relatives $process || continue
    if [[ $stopped == *" $parent "* || "$parent $session" == "1 $shell_session" ]]; then
      kill -STOP ${process#/proc/}; stopped+="${process#/proc/} "
    fi
  done
done
kill -9 $stopped; rm -f $d/pid
"""
KILL_TIMEOUT_S = 60.0


class CopyFailed(OSError):
    """A file or folder could not be copied, although its sandbox works."""


class OutputTooLarge(CopyFailed):
    """A file or folder does not fit in the output of one command."""


def script(text: str, *arguments: str) -> list[str]:
    """Return the command that runs a POSIX shell script with these arguments."""
    return ["sh", "-c", text, "sh", *arguments]


def bash(text: str) -> list[str]:
    """Return the command that runs a command line in bash, or in sh if the image has no bash."""
    return script('command -v bash >/dev/null && exec bash -c "$1"; exec sh -c "$1"', text)


def is_for_shell(request: ExecRequest) -> bool:
    """Return whether the request is a command line for the persistent shell."""
    return tuple(request.command[:-1]) == IN_SHELL


async def execute(run: Exec, request: ExecRequest) -> ExecResult:
    """Run a command. If it times out in the persistent shell, kill that shell with it."""
    if not is_for_shell(request):
        return await run(request)
    result = await run(evolve(request, command=["bash", "-c", _SHELL, "bash", request.command[-1]]))
    if result.timed_out:
        kill = ["bash", "-c", _KILL_SHELL]
        await run(ExecRequest(kill, user=request.user, timeout_s=KILL_TIMEOUT_S))
    return result


def comparable_processes(lines: Sequence[str]) -> list[str]:
    """Return command lines without the persistent shell's script, which depends on the release."""
    return [_SHELL_PROCESS if _SHELL_PROCESS in line else line for line in lines]


def without_shell(lines: Sequence[str]) -> list[str]:
    """Return command lines without that of the persistent shell. Those of its subshells remain."""
    others = comparable_processes(lines)
    with contextlib.suppress(ValueError):
        others.remove(_SHELL_PROCESS)
    return others


async def copy(
    run: Exec, how: str, path: str, data: bytes = b"", *, user: str | None = None
) -> bytes:
    """Run one of this module's scripts on a path, and return its output. Raises CopyFailed."""
    result = await run(ExecRequest(script(how, path), stdin=data, user=user))
    if user == ROOT and result.code == NOT_STARTED:  # an overlay sandbox has only one user
        return await copy(run, how, path, data)
    if result.truncated:
        raise OutputTooLarge(f"Cannot copy {path} out of the sandbox, because it is over 64 MiB.")
    if result.code:
        raise CopyFailed(f"Cannot copy {path}: {result.stderr.decode(errors='replace').strip()}")
    return result.stdout


async def file_pieces(run: Exec, path: str) -> AsyncIterator[bytes]:
    """Yield a file's bytes in pieces that each fit in a command's output. Raises CopyFailed."""
    for start_mib in range(0, MAX_COPY_MIB, PIECE_MIB):
        read = f'dd if="$1" bs=1048576 skip={start_mib} count={PIECE_MIB}'
        if not (piece := await copy(run, read, path, user=ROOT)):
            return
        yield piece
    raise CopyFailed(f"Cannot copy {path}, because it has more than {MAX_COPY_MIB} MiB.")


async def folder_pieces(run: Exec, folder: str) -> AsyncIterator[bytes]:
    """Yield a tar archive of a folder in pieces. Raises CopyFailed."""
    # Several folders may be copied at once. The name is not random, because commands are replayed.
    archive = f"{_ARCHIVE}.{hashlib.sha256(os.fsencode(folder)).hexdigest()[:16]}"
    await copy(run, f'mkdir -p "$1"; ({PACK_FOLDER}) > {archive}', folder, user=ROOT)
    async for piece in file_pieces(run, archive):
        yield piece
    await copy(run, 'rm -f "$1"', archive, user=ROOT)


def packed(folder: Path, left_out: Container[Path] = ()) -> bytes:
    """Return a tar archive of a host folder's contents, owned by root."""

    def owned_by_root(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if folder / member.name in left_out:
            return None
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return member

    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as archive:
        for path in sorted(folder.iterdir()):
            archive.add(path, path.name, filter=owned_by_root)
    return buffer.getvalue()


def clean_copy_folders(folders: str | Sequence[str]) -> tuple[str, ...]:
    """Validate a `clean_copy` argument. Raises ValueError."""
    if not isinstance(folders, Sequence):
        raise ValueError(f"clean_copy is a list of folders, such as ['/app'], not {folders!r}.")
    return tuple(inside_path("clean_copy", folder) for folder in as_list(folders))


@contextlib.asynccontextmanager
async def grading(
    sandbox: CommandSandbox,
    name: str,
    task: Mapping[str, Any],
    clean_copy: Sequence[str],
    env: Mapping[str, str] = {},
) -> AsyncIterator[Exec]:
    """Yield a function that runs a reward's commands for the sandbox `name`.

    They run in that sandbox, unless `clean_copy` lists folders. Then they run in a new sandbox of
    the task's image, which gets only those folders and the variables `env`.

    Raises:
        CopyFailed: A copy failed, and the agent may have caused that.
        SandboxError: The host or the image is at fault, so there must be no reward.
    """
    original = partial(sandbox.exec, name)
    place = fresh(sandbox, task, env) if clean_copy else contextlib.nullcontext(original)
    try:
        async with place as run:
            for folder in clean_copy:
                await _replace_folder(original, run, folder)
            yield run
    except CopyFailed as error:
        if any(text in str(error) for text in _DISK_ERRORS):
            raise SandboxError(f"{error}. Check the host's disk.") from None
        if "not found" in str(error):  # only a new sandbox shows whether the agent removed a tool
            async with fresh(sandbox, task, env) as run:
                missing = (await run(ExecRequest(script(_MISSING_TOOLS)))).stdout.decode().split()
            if missing:
                raise SandboxError(f"{error}. Install {', '.join(missing)} in the image.") from None
        raise


async def has_lost_tools(
    sandbox: CommandSandbox, name: str, task: Mapping[str, Any], env: Mapping[str, str]
) -> bool:
    """Return whether the agent has removed the workspace or the programs that start a check."""
    request = ExecRequest(["timeout", "600", *script("true")])
    if (await sandbox.exec(name, request)).code == 0:
        return False
    async with fresh(sandbox, task, env) as run:
        return (await run(request)).code == 0


@contextlib.asynccontextmanager
async def fresh(
    sandbox: CommandSandbox, task: Mapping[str, Any], env: Mapping[str, str]
) -> AsyncIterator[Exec]:
    """Yield a function that runs commands in a temporary sandbox of the task's image."""
    launch = Launch(name=f"reward-{secrets.token_hex(6)}", task=task, env=env)
    try:
        await start_sandbox(sandbox, launch, None, Contents())
        yield partial(sandbox.exec, launch.name)
    finally:
        await stop_sandbox(sandbox, launch.name)


async def _replace_folder(source: Exec, target: Exec, folder: str) -> None:
    """Copy a folder from one sandbox to another, in pieces. Raises CopyFailed or SandboxError."""

    async def prepare(how: str, path: str, data: bytes = b"") -> None:
        try:
            await copy(target, how, path, data, user=ROOT)
        except CopyFailed as error:  # unlike unpacking, this does not depend on the agent's files
            raise SandboxError(
                f"The new sandbox for clean_copy could not be prepared. {error}"
            ) from None

    await prepare('rm -rf -- "$1"/* "$1"/.[!.]* "$1"/..?*', folder)
    async for piece in folder_pieces(source, folder):
        await prepare('cat >> "$1"', _ARCHIVE, piece)
    await copy(target, f"{UNPACK_FOLDER} < {_ARCHIVE} && rm -f {_ARCHIVE}", folder, user=ROOT)
