"""What tests with real sandboxes share."""

from __future__ import annotations

import pytest

from quiesce.participants.sandbox import bubblewrap
from quiesce.sandbox import SandboxError


def _why_not() -> str:
    try:
        bubblewrap.find()
    except SandboxError as error:
        return str(error)
    return ""


needs_bubblewrap = pytest.mark.skipif(bool(_why_not()), reason=_why_not())
