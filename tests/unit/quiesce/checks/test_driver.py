"""The driver tells what an interruption changes from what varies by itself."""

from itertools import chain, repeat
from types import SimpleNamespace

import pytest

from quiesce.checks.driver import InterruptedPlay, TaskTrial, result_difference

pytestmark = pytest.mark.anyio
WON, LOST = {"reward": 1}, {"reward": 0}


class Scripted(TaskTrial):
    """Has one point. Its plays return the given results, and then the last one again."""

    def __init__(self, undisturbed, restored, **options):
        super().__init__(**options)
        self._plain = chain(undisturbed, repeat(undisturbed[-1]))
        self._restored = iter(restored)

    async def play(self):
        return SimpleNamespace(result=next(self._plain), error=None)

    def points(self):
        return [1]

    async def interrupt(self, point):
        return InterruptedPlay(point, run=SimpleNamespace(result=next(self._restored), error=None))

    def compare(self, run):
        return result_difference(run.result, [one.result for one in self.undisturbed[::-1]])


@pytest.mark.parametrize(
    ("undisturbed", "restored", "plays", "is_confirmed", "varies"),
    [
        ([WON], [WON], 1, False, False),
        ([WON], [LOST, LOST], 8, True, False),
        ([WON], [LOST, WON], 8, False, False),
        ([WON, WON, LOST], [LOST], 3, False, True),
        ([WON | {"pid": 1}, WON | {"pid": 2}], [WON | {"pid": 3}], 2, False, False),
    ],
)
async def test_a_difference_is_confirmed_only_if_chance_does_not_explain_it(
    undisturbed, restored, plays, is_confirmed, varies
):
    trial = Scripted(undisturbed, restored, max_undisturbed=8, confirms=True)
    await trial.verdicts()
    assert len(trial.undisturbed) == plays
    assert (bool(trial.confirmed), bool(trial.variation())) == (is_confirmed, varies)


@pytest.mark.parametrize("results", [[WON | {"warm_up_s": 3}, WON], [WON, WON | {"warm_up_s": 3}]])
async def test_a_field_that_only_some_results_have_hides_no_changed_reward(results):
    trial = Scripted(results, [LOST, LOST], max_undisturbed=8, confirms=True)
    await trial.verdicts()
    assert trial.confirmed
