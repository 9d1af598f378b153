"""Damage to `results.jsonl` costs the lines that it has hit, and no others."""

import contextlib
import json
import tempfile
from itertools import product
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quiesce import JobError
from quiesce.run.results_file import ResultsFile, count_lost_lines, encoded, read_tasks
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import BatchSummary
from quiesce.storage.disk.line_file import LineFile


def result(index, sample):
    status = "ok" if sample else "failed"
    name = f"p{index}_g{sample}"
    return RolloutResult(id=name, task_index=index, sample=sample, status=status, task="{}")


LINES = {at: encoded([result(*at)]) for at in product(range(3), range(3))}
INTACT = b"".join(LINES.values())


def finish_run(folder):
    """Play what the file lacks, and return those tasks and samples."""
    played = set()
    with contextlib.closing(ResultsFile(folder, BatchSummary(3))) as results:
        for index in set(range(3)).difference(results.finished):
            samples = results.samples_to_play(index)
            results.add([result(index, sample) for sample in samples])
            played.update(product([index], samples))
    assert sorted((folder / "results.jsonl").read_bytes().splitlines(True)) == [*LINES.values()]
    return played


@given(st.integers(0, len(INTACT) - 1), st.integers(1, 900), st.booleans())
@example(len(LINES[0, 0]) + 9, 1, False)
def test_only_the_lines_that_a_hole_has_hit_are_played_again(start, size, is_end):
    damaged = INTACT[:start] + bytes(size) + INTACT[start + size :] * (not is_end)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "results.jsonl").write_bytes(damaged)
        ResultsFile(Path(folder), BatchSummary(3)).close()  # This start is killed at once.
        lost = {at for at, line in LINES.items() if line.strip() not in damaged}
        assert finish_run(Path(folder)) == lost
        assert [path.read_bytes() for path in Path(folder).glob("*damaged*")] == [damaged]


@pytest.mark.parametrize(
    "content", [INTACT[:-1], b"\xef\xbb\xbf" + INTACT, INTACT.replace(b"\n", b"\n\n")]
)
def test_an_editor_costs_no_result(tmp_path, content):
    (tmp_path / "results.jsonl").write_bytes(content)
    assert not count_lost_lines(LineFile(tmp_path / "results.jsonl"))
    assert not finish_run(tmp_path)


@pytest.mark.parametrize("bit", range(8))
def test_a_flipped_newline_costs_no_result(tmp_path, bit):
    test_an_editor_costs_no_result(tmp_path, INTACT.replace(b"\n", bytes([10 ^ 1 << bit])))


def test_no_flipped_bit_changes_a_result_or_costs_another_line(tmp_path):
    path = tmp_path / "results.jsonl"
    start = INTACT.index(LINES[1, 1])
    others = [result(*at) for at in LINES if at != (1, 1)]
    for at, bit in product(range(start, start + len(LINES[1, 1])), range(8)):
        path.write_bytes(INTACT[:at] + bytes([INTACT[at] ^ 1 << bit]) + INTACT[at + 1 :])
        flaws = []
        tasks = read_tasks(LineFile(path), 3, on_flaw=flaws.append)
        found = [one for _, results in tasks for one in results]
        hit = found.pop(4)
        assert found == others
        assert hit == result(1, 1) or (hit.end == "damaged" and flaws)


def test_a_changed_digit_is_reported_and_played_again(tmp_path, caplog):
    line = LINES[1, 1].replace(b'"turns":0', b'"turns":1')
    (tmp_path / "results.jsonl").write_bytes(INTACT.replace(LINES[1, 1], line))
    assert count_lost_lines(LineFile(tmp_path / "results.jsonl")) == 1
    assert finish_run(tmp_path) == {(1, 1)}
    assert "results.damaged-1.jsonl" in caplog.text


@pytest.mark.parametrize("separators", [(",", ":"), (", ", ": ")])
def test_results_that_a_script_has_changed_stay(tmp_path, separators):
    rows = [json.loads(line) | {"reward": 0.5} for line in LINES.values()]
    text = "".join(json.dumps(row, separators=separators) + "\n" for row in rows)
    (tmp_path / "results.jsonl").write_text(text)
    with contextlib.closing(ResultsFile(tmp_path, BatchSummary(3))) as results:
        assert len(results.finished) == 3
    assert [path.read_text() for path in tmp_path.iterdir()] == [text]


@pytest.mark.parametrize("start", range(-24, 1))
def test_garbage_across_a_newline_costs_only_the_lines_that_it_hit(tmp_path, start):
    at = len(LINES[0, 0]) + start
    damaged = INTACT[:at] + b"\xff" * 12 + INTACT[at + 12 :]
    (tmp_path / "results.jsonl").write_bytes(damaged)
    assert count_lost_lines(LineFile(tmp_path / "results.jsonl")) == 1
    assert finish_run(tmp_path) == {at for at, line in LINES.items() if line[:-1] not in damaged}


@pytest.mark.parametrize("starts", [[True], [False, True], [True, False]])
def test_one_retry_plays_both_the_failed_and_the_damaged_samples(tmp_path, starts):
    (tmp_path / "results.jsonl").write_bytes(INTACT.replace(b"p0_g1", b"p0\0g1"))
    for retry_failed in starts:
        summary = BatchSummary(3)
        summary.chosen = {0}
        results = ResultsFile(tmp_path, summary, retry_failed=retry_failed)
        with contextlib.closing(results):
            samples = results.samples_to_play(0)
    assert samples == [0, 1]


@pytest.mark.parametrize(
    "content", [INTACT.decode().encode("utf-16"), b"".join(reversed(LINES.values())), INTACT * 2]
)
def test_a_file_that_a_run_did_not_write_is_refused_and_stays(tmp_path, content):
    (tmp_path / "results.jsonl").write_bytes(content)
    with pytest.raises(JobError):
        finish_run(tmp_path)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [content]
