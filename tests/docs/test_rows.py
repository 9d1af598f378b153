"""docs/reference/rows.md has a working example, and lists every column of a training row."""

import re

from quiesce import Rollout
from tests.branches.job import PARENT, ForkableJob
from tests.docs.snippets import play
from tests.docs.walkthrough import ACTIVATED
from tests.fresh import REPOSITORY
from tests.recovery.job import simulated

PAGE = REPOSITORY / "docs" / "reference" / "rows.md"


def test_the_example_works(tmp_path):
    play(PAGE, tmp_path, environment=ACTIVATED)


@simulated
async def test_the_table_has_exactly_the_columns_of_a_row(root):
    job = ForkableJob(root)
    await job.until_turn(2)
    fork = await job.fork(PARENT, 1)
    await job.ended()
    row = (await job.trainer.rows())[f"{fork}_g0"]
    table = PAGE.read_text().partition("## Columns")[2].partition("\n## ")[0]
    first_cells = " ".join(re.findall(r"(?m)^\| (`.*?) \|", table))
    of_jobs = Rollout.of(row, {}).row
    assert sorted(re.findall(r"`(\w+)`", first_cells)) == sorted(
        [*of_jobs, "masked", "discarded_finish_reason", "result_pickle"]
    )
