"""The way of lines from a server through its relay and the appender to the row log."""

import asyncio
import contextlib
import errno

import pytest
import trustme
from attrs import evolve

from quiesce.jobs.cluster import rows
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.participants.gym.client import tls
from quiesce.storage.parts.shared_log import SYNC


class Node:
    """A relay and an appender without Ray. Each of `faults` fails one write."""

    def __init__(self, root, stack):
        self.folder = root / ("long" * 30)
        self.folder.mkdir()
        self.plane = LogDataPlane(root)
        self.batches = []
        self.faults = []
        self.connections = 0
        self._stack = stack
        self.appender = self.new_appender()
        self.relay = self.new_relay()

    def new_appender(self):
        appender = rows.Appender(self, "127.0.0.1")
        appender.admit(["relay"])
        return appender

    def append(self, lines):
        self.batches.append(list(lines))
        if self.faults:
            raise self.faults.pop()
        self.plane.writer.append(lines)

    def new_relay(self, name="relay", **changes):
        async def locate():
            self.connections += 1
            return evolve(self.appender.address(), **changes)

        return self._stack.enter_context(contextlib.closing(rows.AppenderClient(name, locate)))

    def client(self, server="policy/0"):
        return self._stack.enter_context(contextlib.closing(rows.RelayClient(self.folder, server)))


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "RETRY_EVERY_S", 0)
    with contextlib.ExitStack() as stack:
        node = Node(tmp_path, stack)
        async with rows.RowForwarder(node.relay.append).listening(node.folder):
            yield node
    node.appender.close()
    await node.plane.close()


async def test_the_rows_of_all_servers_share_batches(node):
    sinks = [LogSink(node.client(f"policy/{number}").append) for number in range(4)]
    wanted = {f"k{number}": {"text": "x" * 20_000 * number} for number in range(40)}
    await asyncio.gather(*(sinks[n % 4].put(*pair) for n, pair in enumerate(wanted.items())))
    assert await node.plane.get_rows(CAPTURE, wanted) == wanted
    assert len(node.batches) <= len(sinks)


async def test_calls_of_one_server_take_turns(node):
    sink = LogSink(node.client().append)
    await asyncio.gather(sink.append_alone([b"line"]), sink.sync(), sink.append_alone([b"next"]))
    assert sorted(node.batches) == [[SYNC], [b"line"], [b"next"]]


async def test_the_appender_hangs_up_on_a_connection_that_stays_silent(node, monkeypatch):
    monkeypatch.setattr("quiesce.jobs.cluster.rows.GREETING_S", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.appender.address().port)
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        assert await reader.read() == b""


async def test_a_request_for_an_fsync_reaches_the_log(node):
    await LogSink(node.client().append).sync()
    assert node.batches == [[SYNC]]


async def test_a_relay_cannot_write_on_a_connection_that_it_has_replaced(node):
    await node.relay.call([b"first"])
    await node.new_relay().call([b"second"])
    with pytest.raises(ConnectionError):
        await node.relay.call([b"late"])
    assert node.batches == [[b"first"], [b"second"]]


async def test_a_server_cannot_write_after_its_successor(node):
    old = node.client()
    await old.append([])
    await node.client().append([])
    with pytest.raises(ConnectionError):
        await old.append([b"late"])
    assert len(node.batches) == 2


async def test_a_relay_writes_only_while_it_is_admitted(node):
    sink = LogSink(node.client().append)
    await sink.put("before", {"value": 1})
    node.appender.admit(["successor"])
    await node.new_relay("successor").append([])
    put = asyncio.create_task(sink.put("after", {"value": 2}))
    while node.connections < 5 and not put.done():  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert list(await node.plane.keys(CAPTURE)) == ["before"]
    node.appender.admit(["relay"])
    await put
    assert list(await node.plane.keys(CAPTURE)) == ["before", "after"]


async def test_a_relay_finds_a_restarted_appender(node):
    sink = LogSink(node.client().append)
    await sink.put("before", {"value": 1})
    node.appender.close()
    node.appender = node.new_appender()
    await sink.put("after", {"value": 2})
    assert list(await node.plane.keys(CAPTURE)) == ["before", "after"]


async def test_the_appender_uses_the_nodes_certificate(node, tmp_path, monkeypatch):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem
    certificate.write_to_path(tmp_path / "cert.pem")
    monkeypatch.setenv(tls.CA, str(tmp_path / "ca.pem"))
    monkeypatch.setenv(tls.CERT, str(tmp_path / "cert.pem"))
    node.appender.close()
    node.appender = node.new_appender()
    with pytest.raises(ConnectionError):
        await node.new_relay(has_tls=False).call([b"plain"])
    await node.relay.call([b"x" * 500_000])
    assert node.batches == [[b"x" * 500_000]]


async def test_the_appender_needs_its_secret(node):
    with pytest.raises(ConnectionError):
        await node.new_relay(secret=b"wrong").call([b"line"])
    assert not node.batches


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n\r\n", (2).to_bytes(8) + b"{}"])
async def test_the_appender_hangs_up_on_another_protocol(node, data):
    reader, writer = await asyncio.open_connection("127.0.0.1", node.appender.address().port)
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        writer.write(data)
        assert await reader.read() == b""
    await node.relay.append([b"line"])
    assert node.batches == [[b"line"]]


async def test_a_disk_error_reaches_the_server(node):
    client = node.client()
    node.faults = [OSError(errno.ENOSPC, "No space")]
    with pytest.raises(OSError, match="No space"):
        await client.append([b"line"])
    await client.append([b"line"])
