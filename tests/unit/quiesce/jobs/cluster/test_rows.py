"""The way of captured tokens from a policy server through its relay to the row log."""

import asyncio
import errno

import pytest

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.jobs.cluster import rows
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import CAPTURE


class Node:
    """A relay and an appender without Ray. Each of `faults` fails one call between them."""

    def __init__(self, root):
        self.folder = root / ("long" * 30)
        self.folder.mkdir()
        self.plane = LogDataPlane(root)
        self.appender = rows.Appender(self.plane.writer)
        self.appender.admit(["relay"])
        self.batches = []
        self.faults = []
        self.clients = []

    async def send(self, batch):
        self.batches.append(batch)
        if self.faults:
            raise self.faults.pop()
        return self.appender.append(batch)

    def client(self, server="policy/0"):
        self.clients.append(rows.RelayClient(self.folder, server))
        return self.clients[-1]


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "RETRY_EVERY_S", 0)
    node = Node(tmp_path)
    async with rows.RowForwarder("relay", node.send).listening(node.folder):
        yield node
        for client in node.clients:
            client.close()
        await node.plane.close()


async def test_the_rows_of_all_servers_share_batches(node):
    sinks = [LogSink(node.client(f"policy/{number}").append) for number in range(4)]
    wanted = {f"k{number}": {"value": number} for number in range(40)}
    await asyncio.gather(*(sinks[row["value"] % 4].put(key, row) for key, row in wanted.items()))
    assert await node.plane.get_rows(CAPTURE, wanted) == wanted
    assert len(node.batches) <= len(sinks)


async def test_a_late_batch_overwrites_no_newer_row(node):
    sink = LogSink(node.client().append)
    node.faults = [Unavailable("The call is delayed.")]
    await sink.put("k", {"value": 1})
    await sink.put("k", {"value": 2})
    node.appender.admit(["relay", "another"])
    node.appender.append(node.batches[0])
    assert await node.plane.get_rows(CAPTURE, ["k"]) == {"k": {"value": 2}}


async def test_a_server_cannot_write_after_its_successor(node):
    old = node.client()
    await old.append([])
    await node.client().append([])
    with pytest.raises(ConnectionError):
        await old.append([b"late"])
    assert len(node.batches) == 2


@pytest.mark.parametrize("is_direct", [False, True])
async def test_a_relay_writes_only_while_it_is_admitted(is_direct, node):
    plane = MemoryDataPlane() if is_direct else node.plane
    sink = rows._AdmittedSink(plane, node.client()) if is_direct else LogSink(node.client().append)
    node.appender.admit(["successor"])
    put = asyncio.create_task(sink.put("k", {"value": 1}))
    while len(node.batches) < 3 and not put.done():  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert not await plane.keys(CAPTURE)
    node.appender.admit(["relay"])
    await put
    assert list(await plane.keys(CAPTURE)) == ["k"]


async def test_a_disk_error_reaches_the_server(node):
    client = node.client()
    node.faults = [OSError(errno.ENOSPC, "No space")]
    with pytest.raises(OSError, match="No space"):
        await client.append([b"line"])
    await client.append([b"line"])
