"""A journal with references and its blobs add up to the journal that has its states inline."""

import errno
import json

import pytest

from quiesce.storage.disk.contents import Contents
from quiesce.storage.journal import blobs
from quiesce.storage.journal.blobs import MIN_BLOB_CHARS, Blobs
from quiesce.storage.journal.journal import STEP, Journal, new_record, with_blobs, with_references
from quiesce.storage.journal.records import encode_journal
from quiesce.util.reply import Reply

STATES = ["a" * MIN_BLOB_CHARS, "small", 'é"\\' * MIN_BLOB_CHARS, "a" * MIN_BLOB_CHARS]
QUOTED = f'["state blob","{"0" * 64}"]'.encode()
REPLIES = [Reply(200, (("state", state), ("other", "value")), QUOTED) for state in STATES]
EMPTY = new_record("loop")


def journal_of(held):
    journal = Journal(EMPTY)
    journal.blobs = held
    for reply in REPLIES:
        journal.settle(journal.issue(STEP, "DO", "act", "digest", model=False), reply, 0)
    return journal


def encoded(record):
    return json.dumps(encode_journal(record), separators=(",", ":")).encode()


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_a_replay_gets_each_reply_as_it_was(monkeypatch, is_disk_full):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    if is_disk_full:
        monkeypatch.setattr(Contents, "add", refuse)
    journal = journal_of(Blobs(0))
    assert len(encoded(journal.record())) < MIN_BLOB_CHARS
    assert [journal.revealed(it, it.outcome) for it in journal.record().entries] == REPLIES


def test_both_forms_convert_into_each_other():
    held = Blobs(0)
    inline = journal_of(None).record()
    referring = journal_of(held).record()
    assert with_references(inline, Blobs(0)) == referring
    assert with_blobs(referring, held.read) == inline
    assert b"".join(blobs.resolved_pieces(encoded(referring), held.read)) == encoded(inline)


def test_a_blob_is_logged_once_unless_it_has_come_from_the_log():
    held = Blobs(0)
    held.add_logged(STATES[2])
    first, second = blobs.digests_in(encoded(journal_of(held).record()))
    assert (held.take_unlogged(), held.take_unlogged()) == ([first], [])
    assert (held.read(first), held.read(second)) == (STATES[0], STATES[2])


def test_a_lost_blob_leaves_its_reference():
    data = encoded(journal_of(Blobs(0)).record())
    first, second = blobs.digests_in(data)
    assert b"".join(blobs.resolved_pieces(data, lambda _: None)) == data
    assert blobs.digests_in(blobs.marked_as_lost(data.decode(), [first]).encode()) == [second]
