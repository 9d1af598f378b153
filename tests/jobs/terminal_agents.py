"""Agents with a terminal. They run in a job's worker processes."""

import asyncio
import contextlib
import os

import httpx

from quiesce.sandbox import OverlaySandbox
from quiesce.sandboxes.backends.failures import HostUnusable

CHAT = "http://policy/v1/chat/completions"


async def follow(task, terminal):
    """Run one line of the instruction after each model reply, which is in $REPLY."""
    messages, seen = [{"role": "user", "content": task["name"]}], []
    async with httpx.AsyncClient(timeout=None, verify=False) as http:
        for line in task["instruction"].splitlines():
            reply = (await http.post(CHAT, json={"messages": messages})).json()
            messages.append(reply["choices"][0]["message"])
            run = terminal.shell if task.get("shell") else terminal.exec
            seen.append((await run(f"REPLY={messages[-1]['content']}; {line}")).output.strip())
            messages.append({"role": "user", "content": seen[-1]})
    return {"reward": -1, "seen": seen}


def use_everything(task, terminal):
    terminal.write_file("a b/bytes", bytes(range(256)))
    assert terminal.read_file("a b/bytes") == bytes(range(256))
    try:
        terminal.read_file("missing")
    except OSError:
        terminal.write_file("/tmp/outside", "x")
    here = terminal.exec("pwd").stdout.strip()
    results = [
        terminal.exec("cat; echo $A >&2; exit 3", stdin="é", env={"A": "b"}),
        terminal.exec("printf '\\377'\0"),
        terminal.exec("ls; test -e /tmp/outside", clean_copy=here),
        terminal.shell("cd 'a b'; A=1; f() { echo $A *; }; sleep 600 &"),
        terminal.shell("cat; f; jobs -p | wc -l; false"),
        terminal.shell("break"),
        terminal.shell("echo $A; exit 7"),
        terminal.shell("echo ${A-new}; A=2"),
    ]
    assert terminal.shell("echo 'unclosed").code == 2
    assert terminal.shell("echo $A").output == "2\n"
    assert terminal.shell("sleep 600", timeout_s=0.2).timed_out
    assert terminal.shell("echo ${A-new}").output == "new\n"
    assert terminal.exec("head -c 2000000 /dev/zero | tr '\\0' a").truncated
    return {"results": [[result.code, result.output] for result in results]}


async def abandon_a_command(task, terminal):
    async def abandon(call):
        command = asyncio.create_task(call)
        await asyncio.sleep(0.01)
        command.cancel()

    await abandon(terminal.exec("sleep 0.2; echo once >> log"))
    log = (await terminal.exec("cat log")).output
    pid = (await terminal.shell("A=old; echo $$")).output.strip()
    await abandon(terminal.shell("sleep 600", timeout_s=0.2))
    wait = f"while grep -q '^State:.[^Z]' /proc/{pid}/status; do sleep 0.05; done"
    if (await terminal.exec(wait, timeout_s=30)).timed_out:
        return {"log": log, "shell": "still running"}
    return {"log": log, "shell": (await terminal.shell("echo ${A-new}")).output}


async def ignore_errors(task, terminal):
    """Follow the instruction again and again, until no command raises."""
    while True:
        with contextlib.suppress(Exception):
            return await follow(task, terminal)


class Repairable(OverlaySandbox):
    """Starts only once the file that the task names as its engine exists."""

    def __reduce__(self):
        return Repairable, (self._image,)

    async def start(self, launch, state, contents):
        if not await asyncio.to_thread(os.path.exists, launch.task["engine"]):
            raise HostUnusable("no daemon")
        return await super().start(launch, state, contents)
