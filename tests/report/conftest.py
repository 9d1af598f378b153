import shutil
from pathlib import Path

import pytest

from tests.report.browser import chromium


@pytest.fixture(scope="package")
def browser(tmp_path_factory):
    if Path("/proc/net/route").read_text().splitlines()[1:] or not shutil.which("chromium"):
        pytest.skip("needs Chromium in a network namespace without routes: make test-report")
    with chromium(tmp_path_factory.mktemp("profile")) as started:
        yield started
