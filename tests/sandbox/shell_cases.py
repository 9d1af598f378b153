"""A program to run in a sandbox, which uses shells in many ways between two model calls.

It prints the cases that did not behave like a real shell. In a replay, the recorded commands must
pass the same cases.
"""

import json
import os
import signal
import subprocess
import sys
import urllib.request
from subprocess import PIPE, STDOUT, Popen

BYTES = bytes(range(256)) * 2000
FUNCTION = {"BASH_FUNC_f%%": "() { echo in f; }"}


def run(*command, stdin=b"", env=(), stderr=PIPE, **more):
    env = {**os.environ, **dict(env)}
    done = subprocess.run(
        command, input=stdin, stdout=PIPE, stderr=stderr, env=env, check=False, **more
    )
    return done.returncode, done.stdout, done.stderr


def signalled(script, number):
    with Popen(["bash", "-c", script], stdout=PIPE) as shell:
        shell.stdout.readline()
        shell.send_signal(number)
        return shell.stdout.read(), shell.wait()


def not_read_to_the_end():
    with Popen(["sh", "-c", "yes; exit $?"], stdout=PIPE) as shell:
        shell.stdout.read(2)
        shell.stdout.close()
        return shell.wait()


def in_the_background():
    """Start a background job that keeps stderr open and writes to it after the shell exits."""
    script = "(read x < go; echo late >&2; exec sleep 0.1) > /dev/null & echo early"
    with Popen(["sh", "-c", f"mkfifo go; {script}"], stdout=PIPE, stderr=PIPE) as shell:
        early = shell.stdout.read(), shell.wait()
        run("sh", "-c", "echo > go; rm go")
        return early, shell.stderr.readline()


def killed_for_good():
    with Popen(["sh", "-c", "echo $$ > ~/pid; echo; exec sleep 601"], stdout=PIPE) as shell:
        shell.stdout.readline()
        shell.kill()
    run("sh", "-c", "while grep -qs '^State:.[^Z]' /proc/$(cat ~/pid)/status; do :; done")
    return shell.returncode


def cases(replayed):
    """Yield each case's name, actual outcome and expected outcome."""
    for sh in ("sh", "bash"):
        yield "code", run(sh, "-c", "echo o; echo e >&2; exit 7"), (7, b"o\n", b"e\n")
        yield "arguments", run(sh, "-c", 'echo "$0|$1|$2"', "0", "", b"\xff")[1], b"0||\xff\n"
        yield "signal", run(sh, "-c", "kill -TERM $$")[0], -signal.SIGTERM
    merged = "for n in 1 2 3; do echo o$n; echo e$n >&2; done"
    yield "merged", run("sh", "-c", merged, stderr=STDOUT)[1], b"o1\ne1\no2\ne2\no3\ne3\n"
    yield "stdin", run("sh", "-c", "cat", stdin=BYTES) == (0, BYTES, b""), True
    large = run("sh", "-c", "head -c 5000000 /dev/zero; exit 3")
    yield "large", (large[0], len(large[1]) > 1_000_000), (3, True)
    yield "function", run("bash", "-c", "f; bash -c f", env=FUNCTION)[1], b"in f\nin f\n"
    yield "login", run("bash", "-lc", "shopt -q login_shell")[0], 0
    with open("script", "w") as script:
        script.write('#!/bin/sh\necho "$0 $1"; sh -c "bash -c \'exit 4\'"')
    os.chmod("script", 0o755)
    yield "script", run("./script", "x")[:2], (4, b"./script x\n")
    ignored = "grep SigIgn /proc/self/status"
    yield "ignored", run("sh", "-c", ignored)[1], run(*ignored.split())[1]
    yield "descriptors", run("sh", "-c", "ls /proc/self/fd")[1], b"0\n1\n2\n3\n"
    yield "closed", run("sh", "-c", "echo x; exit 5", preexec_fn=lambda: os.close(1))[0], 5
    yield "locale", run("sh", "-c", "echo $LC_CTYPE", env={"LANG": "C", "LC_CTYPE": ""})[1], b"\n"
    for name in ("TERM", "INT", "USR1"):
        trap = f"trap 'echo {name}; exit 9' {name}; echo; while :; do sleep 0.01; done"
        ended = signalled(trap, getattr(signal, f"SIG{name}"))
        if not replayed:  # A replayed command races with the signal.
            yield name, ended, (f"{name}\n".encode(), 9)
    yield "not read", not_read_to_the_end(), 128 + signal.SIGPIPE
    late = b"" if replayed else b"late\n"  # The recording stops when the shell exits.
    yield "background", in_the_background(), ((b"early\n", 0), late)
    yield "killed", killed_for_good(), -signal.SIGKILL


def ask(messages):
    body = json.dumps({"model": "policy", "messages": messages}).encode()
    request = urllib.request.Request(
        f"{sys.argv[1]}/v1/chat/completions", body, {"content-type": "application/json"}
    )
    with urllib.request.urlopen(request) as reply:
        return [*messages, json.load(reply)["choices"][0]["message"]]


if __name__ == "__main__":
    talk = ask([{"role": "user", "content": "begin"}])
    token = os.urandom(8)  # A replay prints the token of the saved run.
    replayed = run("sh", "-c", "echo once >> ran; cat", stdin=token)[1] != token
    wrong = [(name, got) for name, got, wanted in cases(replayed) if got != wanted]
    ask([*talk, {"role": "user", "content": "end"}])
    print(repr(wrong)[:2000])
