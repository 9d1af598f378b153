"""Sandbox behaviour that real harnesses rely on, tested without running the harnesses."""

from __future__ import annotations

import asyncio
import socket

import pytest

from quiesce.sandbox import Contents, Launch, OverlaySandbox, SandboxError
from quiesce.sandboxes.backends import workspace
from quiesce.sandboxes.backends.local import relay
from tests.programs.harnesses import NEEDS_HARNESSES
from tests.waiting import settle

pytestmark = NEEDS_HARNESSES


@pytest.fixture
async def started(tmp_path):
    (tmp_path / "image").mkdir()
    sandbox = OverlaySandbox(tmp_path / "image", scratch=tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as door:
        url = f"http://127.0.0.1:{door.getsockname()[1]}/key"
        command = ["printenv", "PWD"]
        launch = Launch(name="one", task={}, command=command, env={}, files={}, door=url)
        try:
            yield sandbox, await sandbox.start(launch, None, Contents())
        finally:
            await sandbox.stop("one")


async def test_pwd_is_the_workspace(started):
    """OpenCode uses $PWD as its project directory."""
    assert (await started[1].wait()).output == "/workspace\n"


async def test_a_file_that_is_renamed_during_a_save_is_saved_under_its_new_name(
    started, monkeypatch
):
    """Claude Code writes its settings this way while it waits for the model."""
    (sandbox, program), contents = started, Contents()
    await program.run(["sh", "-c", "echo text > draft"])
    rewriting(monkeypatch, program, ["mv draft final"])
    saved = b"".join(map(contents.get, (await sandbox.save("one", contents)).contents))
    assert b"/workspace/final" in saved
    assert b"/workspace/draft" not in saved


def rewriting(monkeypatch, program, commands):
    """Run the next of these commands between each scan and its read."""
    call_tool, commands = workspace.call_tool, iter(commands)

    async def interrupted(*given, **request):
        if request["operation"] == "read" and (command := next(commands, None)):
            await program.run(["sh", "-c", command])
        return await call_tool(*given, **request)

    monkeypatch.setattr(workspace, "call_tool", interrupted)


@pytest.mark.parametrize("before", ["", "old", "a longer old text"])
@pytest.mark.parametrize("how", ["> settings", "> new; mv new settings"])
async def test_a_file_that_is_rewritten_during_a_save_is_not_torn(
    started, monkeypatch, before, how
):
    (sandbox, program), contents = started, Contents()
    await sandbox.save("one", contents)
    await program.run(["sh", "-c", f"printf '{before}' > settings"])
    rewriting(monkeypatch, program, [f"printf '[new text]' {how}"])
    saved = list(map(contents.get, (await sandbox.save("one", contents)).contents))
    assert b"[new text]" in saved
    assert any(b'"size":10,' in page for page in saved)


async def test_a_log_may_grow_during_a_save_but_no_other_file_may_keep_changing(
    started, monkeypatch
):
    (sandbox, program), contents = started, Contents()
    await sandbox.save("one", contents)
    await program.run(["sh", "-c", "echo line > log"])
    with monkeypatch.context() as patch:
        rewriting(patch, program, ["echo line >> log"] * workspace.MAX_SCANS)
        assert b"line\nline\n" in map(contents.get, (await sandbox.save("one", contents)).contents)
    rewriting(
        monkeypatch, program, [f"echo {number} > log" for number in range(workspace.MAX_SCANS)]
    )
    with pytest.raises(SandboxError, match="'/workspace/log' changes whenever it is read"):
        await sandbox.save("one", contents)


async def test_a_program_may_connect_just_as_its_sandbox_is_stopped():
    loop, raised = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: raised.append(context["exception"]))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        task = asyncio.create_task(relay(listener))
        await settle()
        with socket.create_connection(listener.getsockname()):
            # Cancel in the event loop's next iteration, before the relay sees the connection.
            loop.call_soon(task.cancel)
            await asyncio.wait([task])
    assert raised == []
