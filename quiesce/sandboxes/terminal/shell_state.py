"""Saves the idle persistent shell as a script, for sandboxes that save only files.

The shell prints its state with builtins. The script has what differs from a new shell, so the
variables that the sandbox was given stay out of snapshots. A script is saved only if a trial shell
that has run it prints the same state.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator

from attrs import field, fields, frozen

from quiesce.sandboxes.backends.port import (
    ExecRequest,
    IncompleteState,
    SandboxError,
    StateRejected,
)
from quiesce.sandboxes.terminal.commands import SHELL_FUNCTIONS, Exec
from quiesce.sandboxes.terminal.saved import SavedShell, SavedTerminal

TIMEOUT_S = 900.0  # A restore uses up process ids, and each takes about a millisecond.

# Prints the fields of `_State`. It changes nothing, and cannot fail under `set -eu`.
_PRINT_STATE = r"""{
\builtin printf '\0%s' "$$" "${SECONDS-}" "${!:-}" ''
\builtin pwd -L; \builtin dirs -l -v; \builtin printf '\0'
\builtin printf '%q ' -- ${1+"$@"}; \builtin printf '\0'
\builtin declare -p; \builtin printf '\0'
\builtin declare -f; \builtin printf '\0'
\builtin alias -p; \builtin printf '\0'
\builtin hash -l; \builtin printf '\0'
\builtin complete -p; \builtin printf '\0'
\builtin trap -p; \builtin printf '\0'
\builtin umask -p; \builtin printf '\0'
\builtin ulimit -Sa; \builtin printf '\0'
\builtin ulimit -Ha; \builtin printf '\0'
\builtin set +o; \builtin shopt -p; \builtin printf '\0'
\builtin echo "$0 $-"; \builtin enable -a; \builtin printf '\0'
\builtin history; \builtin printf '\0'
\builtin jobs -p; \builtin printf '\0'
} 2>/dev/null || \builtin :
"""
# Prints the id and the status of the last job, and of each earlier one that `wait` still knows.
_PRINT_ENDED_JOBS = r"""{ \builtin printf '\0%s\0' "$(
\builtin set +eux; \builtin trap - ERR
for ((__pid = $$ + 1; __pid < $!; __pid++)); do
  \builtin wait "$__pid"; ((__code = $?, __code == 127)) || \builtin echo "$__pid $__code"
done
\builtin wait "$!"; \builtin echo "$! $?"
)"; } 2>/dev/null || \builtin :
"""

# These scripts run beside the shell. They write what a restore would lose to stderr.
_FUNCTIONS = rf"""{SHELL_FUNCTIONS}
refuse() {{ echo "$1" >&2; exit 1; }}
ask() {{ send "$1"; cat <&7; : > $d/output; }}
print_state={shlex.quote(_PRINT_STATE)}
"""
# Prints the states of the shell and of a new one.
_DESCRIBE = r"""
connect || refuse "a process that the shell has left"
[ ! -e $d/seeded ] || refuse "the seed of the shell's RANDOM"
for kind in shm msg sem; do
  { read -r _ && read -r _; } 2>/dev/null < /proc/sysvipc/$kind && refuse "a System V object"
done
[[ $(</proc/$pid/limits) =~ file\ size\ +unlimited.*core ]] ||
  refuse "the shell, which cannot print its state under a limit on the size of files"
ask "$print_state"
[[ $(<$d/traps) != *"trap -- '"* ]] || refuse "the shell's DEBUG, RETURN or CHLD trap"
# The shell redirects its output to report, and sleeps only once it waits for a command again.
while alive && [ $state != S ]; do read -rt 0.01 -u 6 _; done
files=([0]=/dev/null /dev/null /dev/null [29]=$d/wake $d/go $d/done)
for fd in /proc/$pid/fd/*; do
  [ $fd -ef "${files[${fd##*/}]}" ] || refuse "the shell's file descriptor ${fd##*/}"
done
bash -c "$setup; $print_state trap - EXIT" 2>/dev/null
"""
_DESCRIBE_JOBS = f"connect && ask {shlex.quote(_PRINT_ENDED_JOBS)}"
# Runs the script on stdin in a trial shell, and prints its state and then the newest process id.
# The trial shell is killed, so that no EXIT trap runs.
_TRY = r"""
connect && cat > $d/command || refuse "the shell, whose files cannot be written"
scheduling() {
  read -ra stat < /proc/$1/stat; read -r score < /proc/$1/oom_score_adj
  echo "${stat[18]} ${stat[40]} $score"
  while read -r line; do [[ $line != Cpus_allowed:* ]] || echo "$line"; done < /proc/$1/status
} 2>/dev/null
[ "$(scheduling $pid)" = "$(scheduling $$)" ] || refuse "the shell's priority or CPU affinity"
{ bash -c "$setup; . $d/command >/dev/null
  \builtin test . -ef /proc/$pid/cwd || \builtin kill -9 \$\$
  $print_state \builtin kill -9 \$\$"; } </dev/null 2>/dev/null
: > $d/command
(echo $BASHPID)
"""
_LOAD = 'LC_ALL=C IFS= read -rd "" text; start "$1"; send "$text"'
_USE_UP_PIDS = "until ( ((BASHPID >= $1)) ); do :; done"

# Bash computes the values of these variables, so only their attributes are state.
_COMPUTED = re.compile(
    r"_|BASH(OPTS|PID)|BASH_(ALIASES|ARGC|ARGV0?|CMDS|COMMAND|EXECUTION_STRING|LINENO|MONOSECONDS"
    r"|SOURCE|SUBSHELL)|COMP_WORDBREAKS|DIRSTACK|EPOCH(REALTIME|SECONDS)|FUNCNAME|GROUPS|HISTCMD"
    r"|LINENO|PIPESTATUS|PPID|S?RANDOM|SECONDS|SHELLOPTS"
)
_QUOTED = r"""(?:"(?:\\.|[^"\\])*+"|\$'(?:\\.|[^'\\])*+'|'[^']*+'|\\.)"""
_VARIABLE = re.compile(rf"""declare -(\S+) (\w+)((?:{_QUOTED}|[^\n"'])*+)\n""", re.DOTALL)
_ELEMENT = re.compile(rf"\[(?:{_QUOTED}|[^]])++\]={_QUOTED} ", re.DOTALL)


class ShellStuck(SandboxError):
    """The idle shell did not print its state in time."""


def _lost(what: str) -> IncompleteState:
    return IncompleteState(f"a restore would lose {what}")


def _declarations(listing: str) -> dict[str, str]:
    """Return the command that declares each variable of `declare -p`, by name."""
    if _VARIABLE.sub("", listing):
        raise _lost("the shell's variables")
    found = {}
    for flags, name, value in _VARIABLE.findall(listing):
        if _COMPUTED.fullmatch(name):
            found[name] = f"# {name} {flags.replace('i', '').strip('-')}"
        else:
            found[name] = f"declare -{flags} {name}{value}"
    return found


def _hash_commands(text: str) -> list[str]:
    return sorted(line for line in text.splitlines() if line.startswith("builtin hash"))


@frozen
class _State:
    """What `_PRINT_STATE` prints, decoded as Latin-1."""

    pid: str = field(eq=False)
    age_s: str = field(eq=False)
    last_job: str = field(eq=False)
    directories: str
    arguments: str
    variables: dict[str, str] = field(converter=_declarations)
    functions: str
    aliases: str
    hashed_commands: list[str] = field(converter=_hash_commands)
    completions: str
    traps: str
    umask: str
    soft_limits: str
    hard_limits: str
    options: str
    builtins: str
    history: str
    jobs: str


def _states(output: str, count: int) -> list[_State]:
    """Parse the output of this many runs of `_PRINT_STATE`, without what precedes each one."""
    parts = output.split("\0")
    width = len(fields(_State)) + 1
    if len(parts) != count * width + 1:
        raise _lost("the shell's directory or settings")
    return [_State(*parts[at + 1 : at + width]) for at in range(0, count * width, width)]


async def save_shell(run: Exec, user: str | None, saved: SavedTerminal) -> SavedShell:
    """Return the shell, which must be its sandbox's only process, and store its script in `saved`.

    Raises:
        IncompleteState: A restored shell would differ.
        ShellStuck: The shell is unusable from now on.
    """
    state, script, jobs = await _describe(run, user)
    output = await _run(run, user, _TRY, stdin=script)
    (trial,) = _states(output, 1)
    if trial != state:
        compared = (one.name for one in fields(_State) if one.eq)
        name = next(name for name in compared if getattr(trial, name) != getattr(state, name))
        raise _lost(f"the shell's {name.replace('_', ' ')}")
    last_pid = int(output.rpartition("\0")[2])
    if not int(state.pid) <= int(state.last_job or state.pid) < last_pid:
        raise _lost("the shell's process id, because the ids have wrapped around")
    return SavedShell(saved.store(jobs + script), user, int(state.pid), last_pid, int(state.age_s))


async def restore_shell(
    run: Exec, shell: SavedShell, saved: SavedTerminal, *, with_next_pid: bool
) -> None:
    """Start the saved shell in a sandbox that has just got its saved files.

    Args:
        with_next_pid: Whether later processes must also get the ids that they got after the save.

    Raises:
        StateRejected: The new shell differs from the saved one.
    """
    expected = saved.load(shell.script, str)
    try:
        await _run(run, shell.user, _LOAD, shell.pid, stdin=f"SECONDS={shell.age_s}\n{expected}")
        state, script, jobs = await _describe(run, shell.user)
    except IncompleteState as error:
        raise StateRejected(f"its shell did not start as it was saved: {error}") from None
    if int(state.pid) != shell.pid:
        raise StateRejected(f"its shell got the process id {state.pid}, and not {shell.pid}")
    if jobs + script != expected:
        raise StateRejected("its shell has other settings here")
    if with_next_pid:
        await _run(run, shell.user, _USE_UP_PIDS, shell.last_pid)


async def _describe(run: Exec, user: str | None) -> tuple[_State, str, str]:
    """Return the shell's state, the script that restores it, and the one that restores its jobs."""
    state, new = _states(await _run(run, user, _DESCRIBE), 2)
    if state.jobs:
        raise _lost("a job that the shell still lists")
    if state.functions != new.functions and re.search("BASH_SOURCE|LINENO", state.functions):
        raise _lost("the file and line in which a function of the shell was defined")
    ended = await _run(run, user, _DESCRIBE_JOBS) if state.last_job else ""
    return state, "\n".join(_commands(state, new)), "".join(_job_commands(ended, int(state.pid)))


async def _run(run: Exec, user: str | None, text: str, pid: int = 0, *, stdin: str = "") -> str:
    command = ["bash", "-c", _FUNCTIONS + text, "bash", str(pid)]
    request = ExecRequest(command, user=user, stdin=stdin.encode("latin-1"), timeout_s=TIMEOUT_S)
    result = await run(request)
    if result.timed_out:
        raise ShellStuck(f"its shell did not respond within {TIMEOUT_S:g} s")
    if result.code or result.truncated:
        raise _lost(result.stderr.decode(errors="replace").strip() or "the shell")
    return result.stdout.decode("latin-1")


def _job_commands(ended_jobs: str, shell_pid: int) -> Iterator[str]:
    """Yield lines that leave `$!` and `wait` as these jobs did, by ending jobs with their ids."""
    previous = shell_pid
    for pid, code in re.findall(r"(?<=[\0\n])(\d+) (\d+)(?=[\0\n])", ended_jobs):
        if int(pid) > previous + 1:
            yield f"until ( ((BASHPID + 1 >= {pid})) ); do :; done\n"
        yield f"(exit {code}) & wait {pid}\n"
        if code == "127" and previous == shell_pid:
            yield "wait\n"  # The shell had forgotten all jobs, as it does after this command.
        previous = int(pid)


def _commands(state: _State, new: _State) -> Iterator[str]:
    """Yield the lines of a script that brings a new shell from the state `new` to `state`."""
    yield "shopt -s extglob"  # to parse the functions
    yield "{"  # A group is parsed before it runs, so its aliases do not apply to it.
    directory, _, *stack = re.split(r"\n *\d+  ", state.directories.removesuffix("\n"))
    yield f"cd -- {shlex.quote(directory)}"
    yield from (f"pushd -n -- {shlex.quote(entry)}" for entry in reversed(stack))
    yield f"set {state.arguments}"
    changed = {name for name, _ in state.variables.items() ^ new.variables.items()}
    for name in sorted({"OLDPWD", "PWD", "SHLVL", *changed}):
        yield f"unset -v {name}"
        yield _in_creation_order(state.variables.get(name, ""))
    yield from ("hash -r", *state.hashed_commands, state.completions, state.umask)
    if state.aliases != new.aliases:
        yield from ("unalias -a", state.aliases)
    # A soft limit is set both before and after a hard one, which may rise or fall.
    soft = list(_limit_commands("S", state.soft_limits, new.soft_limits))
    yield from (*soft, *_limit_commands("H", state.hard_limits, new.hard_limits), *soft)
    yield from ("trap - EXIT", state.traps)
    if state.functions != new.functions:
        names = re.findall(r"^(\S+) \(\) $", new.functions, re.MULTILINE)
        yield f"unset -f {shlex.join(names)}"
        yield state.functions
    options = state.options.splitlines()
    unchanged = {line for line in new.options.splitlines() if "extglob" not in line}
    # `set -e` comes last, because a failure would then end the shell.
    for line in sorted(options, key=lambda line: "errexit" in line):
        if line not in unchanged:
            yield f"builtin {line}"
    yield "}\n"


def _in_creation_order(declaration: str) -> str:
    """Reverse an associative array, because bash lists the newest of colliding keys first."""
    head, _, elements = declaration.partition("=(")
    if not elements or not re.match(r"declare -\w*A", head):
        return declaration
    return f"{head}=({''.join(reversed(_ELEMENT.findall(elements)))})"


def _limit_commands(kind: str, listing: str, new_listing: str) -> Iterator[str]:
    for line in listing.splitlines():
        if line not in new_listing.splitlines() and (limit := re.search(r"-(\w)\) (\w+)$", line)):
            yield f"ulimit -{kind}{limit[1]} {limit[2]}"
