"""The journal of local rollouts: reading, archiving, going back, forks and replay."""

import asyncio
import contextlib
import json
import time
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
from attrs import evolve

from quiesce import FolderStore, Refused
from quiesce.cli import main
from quiesce.local import LocalRollouts, checkpointed, play, recorded
from quiesce.rollouts import conversation, read
from quiesce.testing import replay
from tests.unit.participants.local.job import Dice, job_attempt

SECRET = "sk-not-for-snapshots"


async def answer(value):
    return value


async def history_of(loop, **options):
    rollouts = LocalRollouts(**options)
    await play(rollouts, "g", 0, loop, task={"n": 1})
    return rollouts.history("g", 0)


# -- reading -------------------------------------------------------------------------------------


@dataclass
class Tokens:
    token_ids: object
    logprobs: tuple = (-0.5,)


@pytest.mark.parametrize(
    "request_of",
    [
        lambda ids: [ids, {"temperature": 1, "stop_token_ids": [2]}],  # verl
        lambda ids: {"prompt_token_ids": [ids], "session_ids": ["a"]},  # SkyRL
        lambda ids: [{"chunks": [{"tokens": ids[:1]}, {"tokens": ids[1:]}]}, [2], {}],  # tinker
    ],
)
@pytest.mark.parametrize("container", [list, np.array])
async def test_token_ids_are_read_as_turns_that_show_only_the_new_tokens(request_of, container):
    async def loop():
        ids = [10, 11, 12]
        for new in ([20, 21], [30]):
            await recorded(request_of(ids), partial(answer, Tokens(container(new))))
            ids = [*ids, *new, 99]

    turns = conversation(await history_of(loop))["turns"]
    assert [turn["messages"][0]["text"] for turn in turns] == ["10 11 12 ", "99 "]
    assert [turn["reply"][0]["text"] for turn in turns] == ["20 21 ", "30 "]
    assert [turn["tokens"]["generated"] for turn in turns] == [2, 1]


async def test_a_session_call_and_a_failure_are_read_with_their_arguments_and_times():
    async def fail():
        raise KeyError("no such tool")

    async def loop():
        await recorded("hello", partial(asyncio.sleep, 2, OrderedDict(text="hi")))
        dice = Dice()
        dice.reset()
        await dice.step(7)
        with pytest.raises(KeyError):
            await recorded("tool", fail)

    [turn] = conversation(await history_of(loop))["turns"]
    reset, step, failed = turn["calls"]
    assert (turn["messages"][0]["text"], turn["took_s"]) == ("hello", 2)
    assert (reset["server"], step["route"], step["request"]) == ("Dice", ".step", '{"action": 7}')
    assert (step["at_s"], step["took_s"], float(step["result"]) > 7) == (2, 1, True)
    assert (failed["state"], failed["result"]) == ("failed", "KeyError: no such tool")


@pytest.mark.parametrize("record_requests", [True, False])
async def test_no_credential_is_recorded_and_requests_can_be_left_out(record_requests):
    loop = partial(recorded, {"api_key": SECRET, "prompt": "private"}, partial(answer, 1))
    history = await history_of(loop, record_requests=record_requests)
    stored = repr(history.journal)
    assert (SECRET in stored, "private" in stored) == (False, record_requests)
    assert history.task == ({"n": 1} if record_requests else None)


async def test_requests_stay_readable_across_restores(store):
    def prompt(turn):
        return f"conversation {turn % 6} " * 20 + "and so on " * turn

    async def loop(turns):
        for turn in range(turns):
            await recorded(prompt(turn), partial(answer, "yes"))

    for turns in (7, 14, 21):
        async with job_attempt(store) as living:
            await living.play(partial(loop, turns))
            await living.save()
    read_back = conversation(living.rollouts.history("g", 0))
    assert (read_back["notes"], len(read_back["turns"])) == ([], 21)


# -- going back ----------------------------------------------------------------------------------


async def throws(living, actions):
    dice = Dice()
    seen = [dice.reset()]
    for action in actions:
        await living.model(list(seen))
        seen.append(await dice.step(action))
    assert seen[-1] == sum(dice.throws), "the session is not the one that gave the replies"
    return seen


@pytest.mark.parametrize("write_ahead", [False, True])
@pytest.mark.parametrize("changed", [[1, 2, 9, 9], [1, 2]])
async def test_going_back_keeps_the_matching_calls_and_their_random_state(
    tmp_path, changed, write_ahead
):
    async with job_attempt(FolderStore(tmp_path), write_ahead=write_ahead) as first:
        before = await first.play(partial(throws, first, [1, 2, 3, 4]))
        await first.save()
    async with job_attempt(FolderStore(tmp_path), "go_back", write_ahead=write_ahead) as second:
        after = await second.play(partial(throws, second, changed))
        if not write_ahead:
            await second.save()
    assert after[:3] == before[:3]
    assert (Dice.moves, len(second.asked)) == ((2, 1) if changed[2:] else (0, 0))
    assert second.rollouts.counts()["started_over"] == 0
    async with job_attempt(FolderStore(tmp_path), write_ahead=write_ahead) as third:
        assert await third.play(partial(throws, third, changed)) == after
    assert (Dice.moves, third.asked) == (0, [])
    assert third.rollouts.history("g", 0).turns == len(changed)


async def test_a_session_cannot_go_back_to_a_point_between_overlapping_calls(store):
    async def loop(second):
        dice = Dice()
        dice.reset()
        await asyncio.gather(dice.step(1), dice.step(second))
        return len(dice.throws)

    async with job_attempt(store) as first:
        await first.play(partial(loop, 2))
        await first.save()
    async with job_attempt(store, "go_back") as second:
        assert await second.play(partial(loop, 3)) == 3
    assert second.rollouts.counts()["started_over"] == 1


# -- forks ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("turn", [0, 1, 2, 3, None])
async def test_a_fork_shares_turns_state_and_versions_and_survives_a_restore(store, turn):
    async with job_attempt(store) as first:
        async with first.engine.paused("weights") as pause:
            await pause.set_policy_version(4)
        seen = await first.play()
        async with first.engine.paused("weights") as pause:
            await pause.set_policy_version(5)
        parent, shared = first.rollouts.history("g", 0), 3 if turn is None else turn
        forked = await first.play(group="fork", parent=parent, turn=turn)
        await first.save()
    assert forked[: 2 + 2 * shared] == seen[: 2 + 2 * shared]
    assert len(first.asked) == 3 + (3 - shared)
    provenance = first.rollouts.provenance("fork", 0)
    assert provenance.policy_version == (4,) * shared + (5,) * (3 - shared)
    history = first.rollouts.history("fork", 0)
    assert (provenance.shared_turns, history.parent) == (shared, "g/0")
    assert sum(turn["shared"] for turn in conversation(history)["turns"]) == shared
    async with job_attempt(store) as second:
        assert (await asyncio.gather(second.play(), second.play(group="fork")))[1] == forked
    assert second.asked == []


@pytest.mark.parametrize("other", [{"prompt": "another"}, {"turns": 1}])
async def test_a_fork_that_does_not_repeat_the_shared_turns_is_refused(store, other):
    async with job_attempt(store) as living:
        await living.play()
        fork = partial(living.play, group="fork", parent=living.rollouts.history("g", 0), turn=2)
        with pytest.raises(Refused) as refusal:
            await fork(partial(living.game, **other))
        assert refusal.value.code == "not_forkable"
        await fork()
    assert living.rollouts.provenance("fork", 0).shared_turns == 2


async def test_a_fork_of_a_loop_without_sessions_must_send_the_same_requests():
    rollouts = LocalRollouts()
    parent = await history_of(partial(recorded, "a", partial(answer, 1)))
    with pytest.raises(Refused) as refusal:
        await play(rollouts, "fork", 0, partial(recorded, "b", partial(answer, 2)), parent=parent)
    assert refusal.value.code == "not_forkable"


async def test_bad_arguments_of_a_fork_are_refused_before_it_begins():
    rollouts, loop = LocalRollouts(), partial(recorded, "a", partial(answer, 1))
    fork = partial(play, rollouts, "fork", 0, loop)
    with pytest.raises(ValueError, match="parent"):
        await fork(turn=1)
    with pytest.raises(ValueError, match="turn cannot be 2"):
        await fork(parent=await history_of(loop), turn=2)
    with pytest.raises(Refused, match="record_requests"):
        await fork(parent=await history_of(loop, record_requests=False))
    with pytest.raises(ValueError, match="fork"):
        rollouts.history("fork", 0)


# -- keeping and the replay check, which use threads ---------------------------------------------

REAL_CALLS = []


@checkpointed("step")
class Tally:
    total = 0

    def step(self, n):
        self.total += n
        return self.total


@checkpointed("step")
class Outside:
    def step(self, n):
        REAL_CALLS.append(n)
        return len(REAL_CALLS)


async def ask(prompt):
    return await recorded({"prompt": prompt}, lambda: answer(REAL_CALLS.append(prompt) or 2))


async def game(task, *, turns=3, word="turn", factor=1, bonus=0, environment=Tally):
    env, total = environment(), 0
    for turn in range(turns):
        total = env.step(factor * await ask(f"{word if turn else 'first'} {turn}"))
    if task["fails"]:
        raise RuntimeError("broken")
    return {"reward": total + bonus}


async def two_games(task, turns=3):
    async def slow():
        await asyncio.sleep(0.05)
        return await game(task, word="other")

    async with asyncio.TaskGroup() as group:
        group.create_task(game(task, turns=turns))
        await ask("fork in the road")
        group.create_task(slow())


def kept(folder, loop, *, fails=False):
    async def run():
        task = {"fails": fails}
        playing = play(LocalRollouts(keep_rollouts=folder), "g", 0, partial(loop, task), task=task)
        await asyncio.gather(playing, return_exceptions=True)

    asyncio.run(run())
    [history] = read(folder)
    REAL_CALLS.clear()
    return history


@pytest.mark.parametrize(
    ("change", "outcome", "call"),
    [
        ({}, "same_result", None),
        ({"bonus": 1}, "other_result", None),
        ({"word": "move"}, "diverges", 3),
        ({"factor": 2}, "diverges", 2),
        ({"turns": 2}, "diverges", 5),
        ({"turns": 4}, "diverges", 7),
        ({"factor": None}, "raises", 2),
    ],
)
def test_the_replay_check_finds_a_change_without_making_a_call(tmp_path, change, outcome, call):
    verdict = asyncio.run(replay(kept(tmp_path / "kept", game), partial(game, **change)))
    assert (verdict.outcome, verdict.call, REAL_CALLS) == (outcome, call, [])


def test_a_run_that_raised_is_archived_with_its_error(tmp_path):
    history = kept(tmp_path / "kept", game, fails=True)
    assert (history.end, history.error, history.turns) == ("agent_error", "RuntimeError: broken", 3)
    assert asyncio.run(replay(history, game))


@pytest.mark.parametrize("fails", [False, True])
def test_a_run_is_archived_without_a_key_and_still_replays(tmp_path, monkeypatch, fails):
    async def leaks(task):
        await ask("first")
        if fails:
            raise RuntimeError(key)
        return key

    monkeypatch.setenv("SEARCH_API_KEY", key := "made-up-0123456789abcdef")
    history = kept(tmp_path / "kept", leaks)
    assert (history.error or history.result).endswith("***")
    assert asyncio.run(replay(history, leaks))


def test_the_replay_check_lets_parallel_tasks_reach_their_own_ends(tmp_path):
    history = evolve(kept(tmp_path / "kept", two_games), finished=False)
    assert asyncio.run(replay(history, partial(two_games, turns=5))).outcome == "goes_on"
    assert REAL_CALLS == []


def test_the_replay_check_skips_an_environment_whose_calls_would_run_again(tmp_path):
    loop = partial(game, environment=Outside)
    verdict = asyncio.run(replay(kept(tmp_path / "kept", loop), loop))
    assert (verdict.outcome, REAL_CALLS) == ("skipped", [])


def test_the_replay_check_gives_up_on_a_loop_that_hangs(tmp_path):
    history = kept(tmp_path / "kept", game)
    verdict = asyncio.run(replay(history, lambda _: asyncio.Event().wait(), limit_s=0.1))
    assert verdict.outcome == "timed_out"


def test_forking_a_kept_rollout_requires_reading_it_as_forkable(tmp_path):
    fork = partial(play, LocalRollouts(), "fork", 0, partial(game, {"fails": False}), turn=2)
    with pytest.raises(ValueError, match="forkable=True"):
        asyncio.run(fork(parent=kept(tmp_path / "kept", game)))
    [parent] = read(tmp_path / "kept", forkable=True)
    assert (asyncio.run(fork(parent=parent)), REAL_CALLS) == ({"reward": 6}, ["turn 2"])


def test_the_commands_list_show_and_replay_a_kept_rollout(tmp_path, capsys):
    kept(folder := tmp_path / "kept", game)
    assert main(["rollouts", str(folder), "--jsonl"]) == 0
    listed = json.loads(capsys.readouterr().out)
    assert [listed[key] for key in ("id", "kind", "turns", "reward")] == ["g/0", "local", 3, 6]
    assert main(["rollout", str(folder), "g/0"]) == 0
    assert "Tally.step" in capsys.readouterr().out
    assert main(["replay", str(folder), "--loop", f"{__name__}:game", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["counts"]["same_result"] == 1


@checkpointed("score")
class Grader:
    def score(self, tally):
        return tally.total


@pytest.mark.parametrize("first_action", [1, 2])
async def test_a_changed_session_invalidates_calls_that_take_it_as_an_argument(store, first_action):
    async def loop(*actions):
        tally, grader = Tally(), Grader()
        for action in actions:
            tally.step(action)
        return grader.score(tally)

    async with job_attempt(store) as first:
        await first.play(partial(loop, 1, 1))
        await first.save()
    async with job_attempt(store, "go_back") as second:
        assert await second.play(partial(loop, first_action, 5)) == first_action + 5


@pytest.mark.parametrize("actions", [[5], [1, 5], []])
async def test_a_fork_does_not_go_back_into_its_shared_session_calls(store, actions):
    async def loop(actions):
        tally = Tally()
        return [tally.step(action) for action in actions]

    async with job_attempt(store, "go_back") as living:
        await living.play(partial(loop, [1, 1]))
        parent = living.rollouts.history("g", 0)
        with pytest.raises(Refused):
            await living.play(partial(loop, actions), "fork", parent=parent)


def test_archiving_does_not_save_the_loops_final_error_for_replay(tmp_path):
    async def loop():
        tally = Tally()
        tally.step(await ask("once"))
        tally.step("not a number")

    async def twice():
        for _ in range(2):
            with pytest.raises(TypeError):
                await play(rollouts, "g", 0, loop)

    rollouts = LocalRollouts(keep_rollouts=tmp_path / "kept")
    asyncio.run(twice())
    assert rollouts.counts()["started_over"] == 0


@pytest.mark.parametrize("task", [{"secret_word": "apple"}, "Find the secret number if x=5"])
async def test_a_task_is_recorded_without_redaction(task):
    rollouts = LocalRollouts()
    await play(rollouts, "g", 0, partial(answer, 1), task=task)
    assert rollouts.history("g", 0).task == task


def test_the_replay_check_waits_for_jobs_in_threads(tmp_path):
    @checkpointed("step", complete=True)
    class Slow:
        def step(self):
            REAL_CALLS.append("step")

    async def changed(_):
        slow, in_thread = Slow(), asyncio.get_running_loop().run_in_executor
        job = in_thread(pool, lambda: (time.sleep(0.2), slow.step()))
        await asyncio.gather(ask("new"), job)

    with ThreadPoolExecutor() as pool:
        assert asyncio.run(replay(kept(tmp_path / "kept", game), changed)).outcome == "diverges"
    assert REAL_CALLS == []


def test_the_replay_check_skips_a_rollout_that_continued_after_a_cancelled_call(tmp_path):
    async def loop(task):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(recorded("slow", asyncio.Event().wait), 0.05)
        return await game(task)

    assert asyncio.run(replay(kept(tmp_path / "kept", loop), loop)).outcome == "skipped"
