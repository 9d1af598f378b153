"""Safeguards of the install commands that messages print."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

# fmt: off
ROWS = (
    Safeguard("quiesce/util/importing.py", "redacted_url(anonymous) == anonymous", "True",
              "W29: an install command shows no password",
              "tests/unit/quiesce/util/test_extras.py::test_an_unusable_source_falls_back_to_installing_the_dependencies"),
)
