import os
import tempfile
from pathlib import Path

import pytest

collect_ignore_glob = [] if "GUEST_NFS_MOUNT" in os.environ else ["test_*.py"]


@pytest.fixture
def nfs_path():
    """An empty folder on NFS."""
    mount = os.environ["GUEST_NFS_MOUNT"]
    with tempfile.TemporaryDirectory(dir=mount, ignore_cleanup_errors=True) as folder:
        yield Path(folder)
