"""Conformance of the real TransferQueue on a real Ray cluster."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.xdist_group("ray")]
ray = pytest.importorskip("ray")
pytest.importorskip("transfer_queue")
pytest.importorskip("torch")

from quiesce.participants.transfer_queue.participant import (  # noqa: E402
    TransferQueue,
    TransferQueueRows,
)
from tests.conformance.data_planes import DataPlaneConformance  # noqa: E402
from tests.integration.queue_cluster import TransferQueueCluster  # noqa: E402


@pytest.fixture(scope="module")
def running() -> Iterator[TransferQueueCluster]:
    ray.init(
        num_cpus=12,
        include_dashboard=False,
        log_to_driver=False,
        logging_level=logging.ERROR,
        object_store_memory=200 * 2**20,
    )
    cluster = TransferQueueCluster()
    yield cluster
    cluster.close()
    ray.shutdown()


class TestTransferQueue(DataPlaneConformance):
    """Starting a queue takes many seconds, so the tests empty the running one instead. Only the
    round trip really ends the old queue's actors."""

    kind: type[TransferQueue | TransferQueueRows] = TransferQueue
    units = 2  # The number of storage units in the replacement queue.
    ends = False
    limit_s = 400.0  # A new queue takes a minute to start on a busy machine.
    cluster: TransferQueueCluster

    @pytest.fixture(autouse=True)
    def _running(self, running: TransferQueueCluster) -> None:
        self.cluster = running

    async def make(self) -> TransferQueue | TransferQueueRows:
        return self.kind(await self.cluster.empty())

    async def crash_and_replace(
        self, part: TransferQueue | TransferQueueRows
    ) -> TransferQueue | TransferQueueRows:
        if self.ends:
            self.cluster.fresh(self.units)
        return await self.make()

    @pytest.mark.sampled(1, among="round trips through a new TransferQueue")
    def test_round_trip(self) -> None:
        self.ends = True
        super().test_round_trip()


class TestTransferQueueRows(TestTransferQueue):
    """When the old queue really ends, rows are restored into a different number of units."""

    kind, units = TransferQueueRows, 3
