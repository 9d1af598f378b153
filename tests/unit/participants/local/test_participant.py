import asyncio
import json
import tarfile
from functools import partial
from pathlib import Path

import pytest

from quiesce import (
    Config,
    Engine,
    FolderStore,
    MemoryStore,
    Participant,
    RestoreFailed,
    SnapshotRejected,
)
from quiesce.local import LocalRollouts, play, recorded
from quiesce.query.inspection import show
from quiesce.rollouts import conversation, read
from quiesce.testing import IN_PROCESS, Conformance
from tests.unit.participants.local.environments import PARTIAL, Tally, own
from tests.unit.participants.local.job import TURNS, LocalRolloutsHarness, job_attempt
from tests.unit.participants.local.support import converse


class TestLocalRollouts(Conformance):
    no_lease = no_fence = IN_PROCESS
    no_hold = "a history only grows, so any instant is a cut"

    async def make(self):
        return LocalRollouts(write_ahead=False)  # These tests expect the snapshot's state alone.

    async def work(self, part, number):
        await play(part, str(number), 0, lambda: recorded(0, lambda: asyncio.sleep(0, number)))

    async def observe(self, part):
        return dict(part._histories)


@pytest.mark.parametrize(("generations", "waited_s"), [("finish", 10), ("freeze", 0.5)])
async def test_a_pause_holds_model_calls(store, generations, waited_s):
    async with job_attempt(store) as living:
        clock = asyncio.get_running_loop().time
        began, playing = clock(), living.play(lambda: living.game(seconds=10))
        await asyncio.sleep(0.5)
        async with living.engine.paused("new weights", generations=generations):
            assert clock() - began == pytest.approx(waited_s, abs=0.1)
            await asyncio.sleep(60)
            assert len(living.asked) == 1
        await playing
    assert len(living.asked) == TURNS


async def freeze(engine):
    async with engine.paused("weights", generations="freeze"):
        pass


async def stay_paused(engine):
    await engine.save(then="stay_paused")
    await engine.let_go()


@pytest.mark.parametrize("use", [freeze, stay_paused])
async def test_an_option_that_does_nothing_warns_once(store, caplog, use):
    async with job_attempt(store) as living:
        await living.save()
        async with living.engine.paused("weights"):
            pass
        assert caplog.messages == []
        await use(living.engine)
        await use(living.engine)
    (warning,) = caplog.messages
    assert f'="{use.__name__}") does not' in warning


async def test_a_split_restore_preserves_the_histories(tmp_path):
    async with job_attempt(FolderStore(tmp_path)) as first:
        before = await first.play()
        await first.save()
    driver, trainer = (
        LocalRolloutsHarness(FolderStore(tmp_path)),
        LocalRolloutsHarness(FolderStore(tmp_path)),
    )
    await trainer.engine.restore(await driver.engine.restore(until="gym_restored"))
    assert await trainer.play() == before
    await driver.engine.close()
    await trainer.engine.close()


async def test_a_restore_is_refused_while_a_rollout_is_running(store):
    async with job_attempt(store) as living:
        playing = living.play()
        await living.save()
        with pytest.raises(RestoreFailed, match="before the first play"):
            await living.engine.restore()
        assert len(await playing) == 2 + 2 * TURNS


class Stored(Participant):
    """A participant that writes the part in the format of an earlier release."""

    name = "local_rollouts"

    def __init__(self, history):
        self.history = history

    async def commit(self, attempt):
        schedule = {"consumed": {"g": 2}, "finished": ["g/0"], "unfinished": [], "step": 2}
        async with attempt.part() as part:
            part.records("histories")(self.history)
            part.document("schedule", schedule | {"saved_step": 1})


async def stored(history):
    engine = Engine(Config(), store := MemoryStore(), [Stored(history)])
    await engine.save()
    await engine.close()
    return store


@pytest.mark.parametrize("file", ["format_1.json", "format_1_states.json"])
async def test_a_history_from_an_earlier_release_is_replayed_and_saved_again(caplog, file):
    released = json.loads(Path(__file__).with_name(file).read_text())
    store = await stored(released["history"])
    for _ in range(2):
        async with job_attempt(store) as living:
            assert await living.play(partial(living.game, turns=1)) == released["seen"]
            await living.save()
        assert (living.asked, caplog.messages) == ([], [])


async def test_parts_and_a_log_without_journals_are_replayed_read_and_saved_again(tmp_path):
    """The archive has two snapshots of two rollouts, whose last turns are only in the log."""
    with tarfile.open(Path(__file__).with_name("parts_and_log.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    results = json.loads((tmp_path / "results.json").read_text())
    for saves in (False, True, False):
        async with job_attempt(FolderStore(tmp_path / "root"), write_ahead=True) as living:
            game, replies = await asyncio.gather(
                living.play(partial(living.game, turns=6)),
                living.play(partial(converse, 5), "long"),
            )
            if saves:
                await living.save()
        assert game[:-2] == results["game"]
        assert list(replies[-1]["token_ids"]) == results["last_ids"]
        assert results.setdefault("new turn", game[-2:]) == game[-2:]
    assert [len(conversation(one)["turns"]) for one in read(tmp_path / "root")] == [6, 5]


@pytest.mark.parametrize(("version", "label"), [(None, 0), (5, -1)])
async def test_calls_of_the_first_release_have_no_known_version(version, label):
    first = json.loads(Path(__file__).with_name("format_1.json").read_text())
    async with job_attempt(await stored(first["history"])) as living:
        await living.play(lambda: living.game(turns=2))
        if version:
            async with living.engine.paused("weights") as held:
                await held.set_policy_version(version)
    assert living.rollouts.provenance("g", 0).policy_version == (label, label)


RELEASED = json.loads(Path(__file__).with_name("format_1_sessions.json").read_text())


@pytest.mark.usefixtures("clean_environments")
@pytest.mark.parametrize("name", RELEASED)
async def test_a_state_of_the_first_release_is_trusted_only_if_it_is_complete(name):
    async def loop():
        env = (PARTIAL | {"plain": own(Tally)})[name]()
        return [env.step(1) for _ in range(5)]

    async with job_attempt(await stored(RELEASED[name])) as living:
        assert await living.play(loop) == [1, 2, 3, 4, 5]
    counts = living.rollouts.counts()
    assert (counts["started_over"], counts["sessions_rerun"]) == (0, name != "plain")


async def test_a_damaged_history_is_refused():
    with pytest.raises(SnapshotRejected, match=r"local_rollouts: .*\$.member"):
        async with job_attempt(await stored({"group": "g", "member": "0", "task": ""})):
            pass


def test_show_summarizes_the_saved_rollouts(tmp_path):
    async def job():
        async with job_attempt(FolderStore(tmp_path)) as living:
            for group in "ab":
                await living.play(lambda: living.model("x", 0), group)
            living.rollouts.consumed(4, ["a"])
            return await living.engine.save()

    last = asyncio.run(job())
    assert show(tmp_path / last.snapshot)["parts"]["local_rollouts"] == {
        "rollouts": 2,
        "finished": 2,
        "replies": 2,
        "sessions": 0,
        "steps_to_repeat": [4],
    }
