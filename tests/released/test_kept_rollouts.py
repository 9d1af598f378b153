"""Finished rollouts that a release kept can still be read, with their journals and tokens."""

import json
from collections import Counter

import pytest

from quiesce.rollouts import conversation, read
from tests.released import HERE, kept, named, unpack
from tests.released.jobs import Recording
from tests.released.model import reply_to


def test_kept_rollouts_of_format_1_are_read_completely(tmp_path):
    unpack(HERE / "d18611c9" / "demos" / "memory.tar.xz", tmp_path)
    histories = list(read(tmp_path / "snapshots" / "rollouts", forkable=True))
    assert [(one.rollout_id, one.turns, len(one.rows)) for one in histories] == [
        (f"p0_g{member}", 15, 15) for member in range(4)
    ]
    assert [round(14 * one.result["reward"]) for one in histories] == [3, 5, 1, 5]
    assert all(one.task and conversation(one) for one in histories)


@pytest.mark.parametrize("archive", kept("jobs/play.*") + kept("jobs/run.*"), ids=named)
def test_kept_and_unfinished_rollouts_of_a_job_are_read_completely(archive, tmp_path):
    unpack(archive, tmp_path)
    recording = Recording.read(tmp_path)
    histories = {
        "{name}/{generation}".format(**history.task): history
        for history in read(tmp_path / "job", forkable=True)
        if history.turns
    }
    turns = Counter(call[0] for call in recording.saved)
    assert {name: history.turns for name, history in histories.items()} == turns
    assert {name: len(history.rows) for name, history in histories.items()} == turns
    results = {name: history.result for name, history in histories.items() if history.finished}
    assert results == {name: json.loads(row["result"]) for name, row in recording.rows.items()}
    for *texts, _ in recording.saved:
        turn = conversation(histories[texts[0]])["turns"][len(texts) // 2]
        assert reply_to(texts) in json.dumps(turn)


@pytest.mark.parametrize("archive", kept("jobs/marked.*"), ids=named)
def test_a_recording_has_marked_rows(archive, tmp_path):
    """Continuing the job checks that the doubtful row starts over, and that the other stays."""
    unpack(archive, tmp_path)
    rows = Recording.read(tmp_path).rows
    assert rows["ChangedInput/0"]["uncertain_session_at"]
    assert rows["Command/0"]["ran_again_at"]
    assert rows["Command/0"]["repeated_effects_at"]


@pytest.mark.parametrize("archive", kept("jobs/journals.*"), ids=named)
def test_the_optional_fields_of_journals_are_read(archive, tmp_path):
    unpack(archive, tmp_path)
    journals = {one.task["name"]: one.journal for one in read(tmp_path / "job") if not one.finished}
    assert journals["handover"].handovers
    assert [action.kind for action in journals["process"].unrecorded] == ["process"]
    assert "ran_again" in {one.kind for one in journals["process"].resumptions}
    if named(archive).startswith("d6839125"):  # Later releases drop those calls.
        assert any(entry.unused for entry in journals["changed"].entries)
    for name, field in [
        ("process", "inputs"),
        ("process", "times_ms"),
        ("other_model", "other_model"),
        ("other_host", "is_other_host"),
        ("image", "holds_images"),
    ]:
        assert any(getattr(entry, field) for entry in journals[name].entries), field
