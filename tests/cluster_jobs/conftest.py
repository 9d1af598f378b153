import contextlib
import os

import pytest

from tests.cluster_jobs.nodes import Cluster
from tests.jobs.model import Model


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Create the network and its services host. Node logs go to pytest's temporary folder."""
    pytest.importorskip("moto", reason="run by make test-cluster")
    if os.geteuid() != 0:
        pytest.skip("needs root, to make network namespaces")
    with contextlib.ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory.mktemp("nodes"))


@pytest.fixture
def model(cluster):
    with Model().running(cluster.services.address) as running:
        yield running
