"""A restored shell behaves like the saved one, or there is no save point."""

import pytest

from quiesce.jobs.sandboxes import sandbox_for
from quiesce.sandbox import ExecRequest
from quiesce.sandboxes.terminal import commands, shell_state
from quiesce.sandboxes.terminal.saved import SavedTerminal
from quiesce.sandboxes.terminal.session import CommandsLost, TerminalCall, TerminalSession
from tests.sandboxes import needs_bubblewrap

pytestmark = needs_bubblewrap

# Each case has the lines that change the shell, and a line that shows the change.
SAVED = {
    "directories": (
        ["mkdir -p 'a b' c; ln -s c link; pushd 'a b'; pushd /tmp; cd -; cd ../link"],
        "pwd; pwd -P; dirs -v; cd -; popd; popd",
    ),
    "variables": (
        [
            r"""A=$'it\'s\n"\\\377 é'; export B='$(exit)' EMPTY; unset HOME; export -n LANG""",
            "declare -i n=1; declare -ru R=up; declare -n ref=A; PATH=/x:$PATH; IFS=:",
            "a=(x 'y z' [9]=); declare -A e m=(['] \"']=1); for k in {1..300}; do m[k$k]=$k; done",
            "set -- -p 'q r'; getopts p o; [[ abc =~ (b)c ]]; export LC_ALL=xx_YY; SECONDS=7000",
        ],
        'n+=1; declare -p A B EMPTY HOME LANG n R ref a e m OPTIND BASH_REMATCH IFS; echo "$@" '
        "$((SECONDS / 1000)) $$ $PPID $SHLVL; env | sort; R=1",
    ),
    "definitions": (
        [
            "shopt -s extglob; alias ls='ls -d' declare=false; complete -W 'a b' f",
            "f() { case $1 in @(a|b)) cat <<X; ls;; esac\n$1\nX\n}; cd() { echo no; }; export -f f",
            "shopt -u extglob; readonly -f f; hash -p /bin/echo say; echo() { builtin echo !; }",
        ],
        "f a; cd /; alias; complete; say it; echo; shopt extglob; builtin declare -F",
    ),
    "settings": (
        [
            "umask 027; ulimit -n 200; ulimit -Sn 100; shopt -s nullglob; set -aCf",
            "trap 'echo bye | tee -a log' EXIT; trap 'echo failed' ERR; trap '' INT",
            "set -euo pipefail",
        ],
        "umask; ulimit -Sn; ulimit -Hn; shopt -p; set +o; trap; ls; false | true; echo survived",
    ),
    "redefined builtins": (["declare() { :; }; set() { :; }; printf() { :; }"], "type set printf"),
    "tracing": (["set -xv"], "echo $-"),
    "posix mode": (["set -o posix; A='a b'"], "set +o; shopt -p; echo $A"),
    "ended jobs": (
        ["(exit 3) & a=$!; (exit 4) & b=$!; wait $a $b; cat <(exit 5); wait $!"],
        "echo $!; for job in $a $b $!; do wait $job; echo $?; done",
    ),
    "forgotten jobs": (["true & wait"], "wait $!"),
    "second shell": (["for i in {1..30}; do (:); done; exit", "touch $$"], "ls $$; echo $PPID"),
}
REFUSED = {
    "sleep 600 &": "sleep",
    "mkfifo never; (read < never) &": "running process",
    "ulimit -f 1": "size of files",
    "exec 3> log": "descriptor 3",
    "exec < /etc/passwd": "descriptor 0",
    "mkdir gone; cd gone; rmdir ../gone; mkdir $PWD": "directory",
    "RANDOM=1": "RANDOM",
    "unset RANDOM; read RANDOM <<< 4; export LINENO": "variables",
    "trap : DEBUG": "DEBUG",
    "history -s ls": "history",
    "here() { echo ${BASH_SOURCE[0]}; }": "function",
    "renice -n 19 $$": "priority",
}


@pytest.fixture
async def session(tmp_path):
    session = TerminalSession(sandbox_for(tmp_path, None), "rollout", SavedTerminal())
    yield session
    await session.stop()


async def run(session, *words):
    position = len(session.log.commands)
    _, ended = await session.run(position, str(position), TerminalCall(ExecRequest(words)))
    return ended.code, ended.stdout


async def shell(session, line):
    return await run(session, *commands.IN_SHELL, line)


@pytest.mark.slow
@pytest.mark.parametrize(("lines", "probe"), SAVED.values(), ids=SAVED)
async def test_a_restored_shell_behaves_like_the_saved_one(session, lines, probe):
    for line in lines:
        await shell(session, line)
    await session.save()
    saved = session.log
    assert saved.saved_commands == len(lines)
    undisturbed = await shell(session, probe)
    await session.stop()
    session.log = saved
    assert await shell(session, probe) == undisturbed
    assert session.log.commands[-1].restored_by == "files"


@pytest.mark.slow
async def test_a_shell_gets_its_id_back_although_the_start_has_used_more_ids(session, monkeypatch):
    undisturbed = await shell(session, "echo $$")
    await session.save()
    await session.stop()
    monkeypatch.setattr(shell_state, "_LOAD", f"(:); (:); (:); {shell_state._LOAD}")
    assert await shell(session, "echo $$") == undisturbed
    assert session.log.commands[-1].restored_by == "files"


@pytest.mark.slow
@pytest.mark.parametrize(("line", "reason"), REFUSED.items())
async def test_a_shell_that_would_differ_has_no_save_point(session, caplog, line, reason):
    await shell(session, f"A=kept; {line}")
    await session.save()
    assert session.log.point is None
    assert reason in caplog.text
    assert await shell(session, "echo $A") == (0, b"kept\n")


@pytest.mark.slow
async def test_the_status_of_a_job_that_nobody_waited_for_is_restored(session):
    await shell(session, "mkfifo go; (read < go; exit 3) & echo $! > pid")
    await run(session, "sh", "-c", "echo > go; while [ -e /proc/$(cat pid) ]; do sleep 0.01; done")
    await session.save()
    await session.stop()
    assert await shell(session, "wait $!") == (3, b"")


@pytest.mark.slow
async def test_a_shell_that_has_exited_is_not_mistaken_for_a_later_process(session):
    await shell(session, "A=old; exit")
    await session.save()
    await session.stop()
    await run(session, "bash", "-c", "for i in {1..20}; do sleep 600 & done >/dev/null 2>&1")
    assert await shell(session, "echo ${A-new}") == (0, b"new\n")


async def test_a_shell_whose_trial_differs_has_no_save_point(session, caplog):
    await shell(session, "enable -n times")
    await session.save()
    assert session.log.point is None
    assert "builtins" in caplog.text


async def test_a_save_point_has_the_shells_own_variables_but_not_the_sandboxs(session):
    await shell(session, "A=own")
    await session.save()
    stored = b"".join(map(session.saved.contents.get, session.log.needed()))
    assert b"own" in stored
    assert b"C.UTF-8" not in stored
    await session.stop()
    assert await shell(session, "echo $A $LANG") == (0, b"own C.UTF-8\n")


@pytest.mark.slow
async def test_commands_after_a_saved_shell_are_reexecuted_with_their_process_ids(tmp_path):
    session = TerminalSession(sandbox_for(tmp_path, None), "r", SavedTerminal(), reexecute=True)
    try:
        for line in ("A=kept; date +%N", "sleep 600 & echo $!"):
            await shell(session, line)
            await session.save()
        await session.stop()
        assert await shell(session, "echo $A; jobs -p | wc -l") == (0, b"kept\n1\n")
    finally:
        await session.stop()


@pytest.mark.slow
async def test_a_shell_that_cannot_get_its_process_id_is_not_restored(session, monkeypatch):
    await shell(session, "A=old")
    await session.save()
    await session.stop()
    monkeypatch.setattr(shell_state, "_LOAD", f"{shell_state._USE_UP_PIDS}; {shell_state._LOAD}")
    with pytest.raises(CommandsLost, match="process id"):
        await shell(session, "echo $A")


@pytest.mark.slow
async def test_a_shell_that_does_not_respond_to_a_save_is_not_used_again(session, monkeypatch):
    await shell(session, "echo $$ > pid")
    await run(session, "sh", "-c", "kill -STOP $(cat pid)")
    monkeypatch.setattr(shell_state, "TIMEOUT_S", 0.2)
    await session.save()
    with pytest.raises(CommandsLost):
        await shell(session, "true")
