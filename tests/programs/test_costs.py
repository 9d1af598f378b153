"""The cost of a turn in files and bytes. Time ratios vary by machine, so they are only printed."""

from __future__ import annotations

import asyncio
from statistics import median

import pytest

from benchmarks.program_agent import FILE_BYTES
from benchmarks.program_fleet import layered, walk
from benchmarks.programs import CHANGES, FILES, MODEL_S, Turns, make_image, task_of, turns
from quiesce.sandbox import Contents
from tests.programs.harnesses import NEEDS_HARNESSES

pytestmark = NEEDS_HARNESSES

TURNS, REPLIES = 5, 5
CHANGED_BYTES = CHANGES * FILE_BYTES


@pytest.fixture(scope="module")
def measured(tmp_path_factory) -> dict[str, tuple[Turns, int]]:
    """Map each kind of sandbox to its costs and the number of files that it read.

    The `walk` sandbox runs last, because it changes the image.
    """
    folder, found, lengths, add = tmp_path_factory.mktemp("costs"), {}, list[int](), Contents.add
    image = make_image(folder / "image", FILES, holes=True)

    def counted(contents: Contents, data: bytes) -> str:
        lengths.append(len(data))
        return add(contents, data)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Contents, "add", counted)
        for maker, replies in ((layered, REPLIES), (walk, 0)):
            lengths.clear()
            here = folder / maker.__name__
            costs = asyncio.run(turns(here, maker(image, here), task_of(), TURNS, replies))
            found[maker.__name__] = costs, lengths.count(FILE_BYTES)
    return found


def test_7_only_changed_files_are_read_and_written(measured, show):
    for name, (costs, files_read) in measured.items():
        new_bytes = [copy.new_bytes for copy in costs.copies[1:]]
        show(f"{name}: {costs.cpu_ms:.0f} ms of CPU, {median(new_bytes):,} bytes a turn")
        changed = CHANGES * (TURNS + len(costs.late_s) + 1)
        # A file that was written in the clock tick of a save is read again by the next.
        assert changed <= files_read <= 2 * changed
        assert all(CHANGED_BYTES < count < 1.05 * CHANGED_BYTES for count in new_bytes)
        # A snapshot holds the files as base64, plus the journal, the ledger and the manifest.
        assert all(count < 1.5 * CHANGED_BYTES for _, count in costs.saves[1:])
    share = measured["layered"][0].cpu_ms / measured["walk"][0].cpu_ms
    show(f"{FILES:,} files: the overlay takes {share:.0%} of the walk's CPU time (goal: 10%)")


def test_8_each_save_point_is_ready_before_the_model_answers(measured, show):
    costs, _ = measured["layered"]
    late_s, more_s = median(costs.late_s), median(costs.took_s) - MODEL_S
    show(f"a reply waits for the copy {late_s / MODEL_S:.1%} of the model's time (goal: 5%)")
    show(f"with door and policy server, a call of {MODEL_S} s takes {more_s / MODEL_S:.1%} longer")
    # The model held each of these answers until the snapshot was published.
    assert [save.saved.left_out for save, _ in costs.saves] == [{}] * (TURNS + 1)
    assert all(new_bytes > CHANGED_BYTES for _, new_bytes in costs.saves[1:])
