"""A verdict of `keep` lasts for as long as a restart may need it."""

import contextlib
from types import SimpleNamespace

from quiesce.jobs.playing.verdicts import Verdicts


async def test_a_group_that_is_rejected_during_a_checkpoints_cleanup_keeps_its_copies():
    open_groups = {"p1"}
    usual = {"is_kept": False, "samples": ""}
    first = usual | {"group": "p0", "number": 0, "copies": ["p0.rejected0"]}
    verdicts = Verdicts([first, usual | {"group": "p1", "number": 1}])

    async def put(*_, **__):
        pass

    async def clear(*_):
        if open_groups:
            await verdicts.copy_rejected(rl, "p1", [{}], "{}")
            open_groups.clear()

    rl = SimpleNamespace(
        mutation=lambda _: contextlib.nullcontext(),
        plane=SimpleNamespace(clear=clear, put_rows=put),
        ledger=SimpleNamespace(group=lambda it: [SimpleNamespace(is_closed=it not in open_groups)]),
    )
    await verdicts.forget_before(rl, 1)
    assert verdicts.row_keys() == ["p1.rejected0"]
