"""The rules for a task's own processes and for proxies that need no container engine."""

import pytest
from attrs import evolve

from quiesce.sandbox import IncompleteState, OverlaySandbox, StateRejected
from quiesce.sandboxes.backends.processes import Process
from quiesce.sandboxes.backends.proxies import FIRST_PORT, Proxies
from quiesce.sandboxes.backends.services import _keepalives
from tests.sandboxes import as_tool


def sandbox_with(lab, **fields):
    class Sandbox(OverlaySandbox):
        async def _open(self, *arguments):
            return evolve(await super()._open(*arguments), **fields)

    return Sandbox(lab.image)


async def test_services_do_not_start_over_restored_files(lab):
    starts = []

    async def start_services():
        starts.append(True)
        return set()

    async with as_tool(sandbox_with(lab, start_services=start_services)) as box:
        saved = await box.save()
    async with as_tool(box.sandbox, saved):
        assert len(starts) == 1


async def test_a_sandbox_beside_other_services_is_neither_saved_nor_restored(lab):
    async with as_tool(sandbox_with(lab)) as box:
        saved = await box.save()
    async with as_tool(sandbox_with(lab, shares_state=True)) as box:
        for save in (box.sandbox.save, box.sandbox.save_files):
            with pytest.raises(IncompleteState):
                await save(box.name, box.contents)
    with pytest.raises(StateRejected):
        async with as_tool(box.sandbox, saved):
            pass


@pytest.mark.parametrize(
    ("rows", "keepalives"),
    [
        ([(2, 1, "/bin/bash /start"), (3, 2, "sleep infinity")], {2, 3}),
        ([(2, 1, "sleep infinity"), (3, 2, "sleep infinity")], {2}),
        ([(2, 1, "sh -c sleep infinity"), (3, 2, "server"), (4, 2, "sleep infinity")], {2, 4}),
        ([(2, 1, "bash /start"), (3, 1, "sleep infinity"), (4, 2, "setup")], set()),
        ([(2, 1, "bash /start"), (3, 2, "setup"), (4, 2, "sleep infinity")], set()),
    ],
)
def test_only_the_services_own_process_can_be_a_keepalive(rows, keepalives):
    processes = [Process(pid, parent, 0, "start", line, "S", 0) for pid, parent, line in rows]
    assert {pid for pid, _ in _keepalives(processes)} == keepalives


@pytest.mark.parametrize(
    ("given", "seen"),
    [
        ("proxy.invalid:3128", "proxy.invalid:3128"),
        ("http://ada:secret@proxy.invalid", f"http://127.0.0.1:{FIRST_PORT}"),
        ("ada:secret@proxy.invalid:3128", f"http://127.0.0.1:{FIRST_PORT}"),
        ("socks5://ada:secret@proxy.invalid", None),
        ("http://ada:1/secret@proxy.invalid", None),
        ("http://ada:secret@localhost:3128", None),
        ("http://[", None),
    ],
)
def test_a_sandbox_never_gets_the_password_of_a_proxy(monkeypatch, caplog, given, seen):
    monkeypatch.setenv("http_proxy", given)
    assert Proxies(has_network=True).env.get("http_proxy") == seen
    assert not Proxies(has_network=False).env
    assert "secret" not in caplog.text
