"""A journal is read only in the versions that this release knows (W19)."""

from __future__ import annotations

import pytest

from quiesce.storage.journal.records import VERSION, decode_journal

EMPTY = {"beginning": ["00", 0, 0], "entries": [], "events": [], "reads": {}}


@pytest.mark.parametrize("version", [1, VERSION + 1])
def test_a_journal_of_another_version_is_refused(version: int) -> None:
    assert decode_journal({**EMPTY, "version": VERSION}).entries == ()
    with pytest.raises(ValueError, match="the release that wrote it"):
        decode_journal({**EMPTY, "version": version})
