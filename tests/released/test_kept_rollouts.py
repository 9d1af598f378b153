"""Finished rollouts that a release kept can still be read, with their journals and tokens."""

from quiesce.rollouts import conversation, read
from tests.released import HERE, unpack


def test_kept_rollouts_of_format_1_are_read_completely(tmp_path):
    unpack(HERE / "d18611c9" / "demos" / "memory.tar.xz", tmp_path)
    histories = list(read(tmp_path / "snapshots" / "rollouts", forkable=True))
    assert [(one.rollout_id, one.turns, len(one.rows)) for one in histories] == [
        (f"p0_g{member}", 15, 15) for member in range(4)
    ]
    assert [round(14 * one.result["reward"]) for one in histories] == [3, 5, 1, 5]
    assert all(one.task and conversation(one) for one in histories)
