"""`quiesce.verl` with the agent of examples/verl, in each of verl's trainer modes."""

import json
import os
import re
import shlex
import sys
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import MagicMock

from tests.trainers import verl_world

# isort: split
import game
import ray
import train
from hydra import compose, initialize_config_module
from verl.trainer import main_ppo
from verl.utils.tracking import Tracking

from quiesce.verl import JobManager
from tests.trainers import drill as harness
from tests.trainers import verl_agent, verl_servers
from tests.trainers.drill import of
from tests.trainers.stand_in import CHECKPOINT_EVERY, GROUPS, SIBLINGS, STEPS, TURNS
from tests.trainers.verl_servers import FAILING_GAME, FAILING_MEMBER, LAST_TURN

GUIDE = Path(__file__).parents[2] / "docs/guide/trainers.md"
ROLLOUT = "actor_rollout_ref.rollout"
RESPONSE_LENGTH = 400
VALIDATIONS = 2  # for each game
FAILED_REWARD = -2  # as in the example
SETTINGS = [
    f"data.max_response_length={RESPONSE_LENGTH}",
    f"{ROLLOUT}.agent.num_workers=1",
    f"{ROLLOUT}.val_kwargs.n={VALIDATIONS}",
    *(f"{ROLLOUT}.{name}={value}" for name, value in verl_servers.TRAINING.items()),
    f"quiesce.agent={verl_agent.__name__}:play",
    "+quiesce.tools.schedule._target_=quiesce.Tool",
    "+quiesce.tools.schedule.mode=stateless",
]
SALT = f"{ROLLOUT}.external_kv_cache_invalidation=salt"
MODES = {
    # Here verl's reward function scores.
    "sync": [
        f"quiesce.agent={verl_agent.__name__}:play_unscored",
        f"reward.custom_reward_function.path={verl_agent.__file__}",
    ],
    "colocate_async": [SALT, "actor_rollout_ref.actor.ppo_mini_batch_size=1"],  # two updates a step
    "separate_async": [SALT],
}
# A program in a sandbox plays without a schedule, and verl drops groups whose rewards are equal.
PROGRAM = [
    "~quiesce.tools",
    "~quiesce.agent",
    "+quiesce.agent._target_=quiesce.CommandAgent",
    "+quiesce.agent.command='python3 ask.py {index} {generation}'",
    f"+quiesce.agent.image={Path(__file__).with_name('verl_program')}",
    "+quiesce.agent.check='grep -q [1-4] card'",
    "++algorithm.filter_groups={enable: true, metric: reward}",
    "trainer.v1.separate_async.parameter_sync_step=2",
    "data.train_batch_size=4",
    "trainer.save_freq=2",
]


def live(mode, overrides, probe):
    verl_world.watch_trainer(probe)
    Tracking.log = lambda _, data, step: probe.tell("logs", step=step, data=floats(data))
    verl_world.start_ray(probe)
    ray.get(ray.remote(max_retries=0)(train_in_worker).remote(mode, overrides, probe))
    ray.shutdown()


def train_in_worker(mode, overrides, probe):
    """Run verl's task runner in a worker of Ray, where `main_ppo` puts it too."""
    is_ahead = mode != "sync" and overrides != PROGRAM
    gpus = ray.remote(verl_servers.Servers).remote(probe, ahead=is_ahead)
    schedule, *addresses = ray.get([gpus.listen.remote() for _ in range(verl_servers.REPLICAS + 1)])

    def servers(worker_group=None, **_):
        is_used = (worker_group is None) == (mode == "separate_async")
        return {"get_addresses": lambda: addresses if is_used else [], "get_client": lambda **_: 0}

    def weights(config, **_):
        is_used = (config.backend != "naive") == (mode == "separate_async")
        kind = verl_servers.PublishedWeights if mode == "separate_async" else verl_servers.Weights
        return kind(gpus) if is_used else MagicMock()

    settings = [
        *train.QUIESCE,
        *SETTINGS,
        f"+quiesce.tools.schedule.url=http://{schedule}",
        f"trainer.v1.trainer_mode={mode}",
        *MODES[mode],
        *overrides,
    ]
    verl_world.train_on(probe, verl_world.stand_ins(gpus, servers, weights), settings)


def run_guides_command(probe):
    """Give `main_ppo` the guide's arguments, and a model and data as the user's own."""
    command = re.search(r"python -m verl.trainer.main_ppo (.*?)```", GUIDE.read_text(), re.DOTALL)
    data = probe.folder / "games.jsonl"
    data.write_text("".join(json.dumps(game.game(index)) + "\n" for index in range(GROUPS)))
    own = [
        *verl_world.SETTINGS,
        *(setting for setting in train.JOB if not setting.startswith("trainer.v1.")),
        f"actor_rollout_ref.model.path={probe.folder / 'model'}",
        f"data.train_files={data}",
        f"data.val_files={data}",
    ]
    sys.argv[1:] = shlex.split(command[1].replace("\\\n", "").replace('"$@"', shlex.join(own)))
    verl_world.start_ray(probe)
    gpus = ray.remote(verl_servers.Servers).remote(probe, ahead=False)
    addresses = [ray.get(gpus.listen.remote())]
    servers = {"get_addresses": lambda: addresses, "get_client": lambda **_: 0}
    verl_world.replace_gpus(
        verl_world.stand_ins(gpus, lambda **_: servers, lambda **_: verl_servers.Weights(gpus))
    )
    os.chdir(probe.folder)  # verl's default folder is relative.
    main_ppo.main()
    ray.shutdown()


def check_guide(folder):
    (life,) = harness.run(run_guides_command, folder, [None], quiesce=True)
    assert [len(told["rows"]) for told in of("learns", life)] == [GROUPS * SIBLINGS] * 2
    assert list(folder.glob("checkpoints/*/*/quiesce"))


def floats(metrics):
    names = [name for name in metrics if name.startswith(("val-", "quiesce/"))]
    return {name: float(metrics[name]) for name in names}


def reward_of(index, cards):
    total = 0
    for card in cards:
        total += card + Random(f"{index} {total}").randint(1, 9)
    return -abs(total - game.TARGET) / game.TARGET


def expected_rows(groups, life):
    """Build these groups' rows from what the model has generated, without any code of quiesce."""
    rollouts = defaultdict(list)
    for told in of("turn", life):
        group, member, _ = told["turn"]
        if group in groups:
            rollouts[group % train.GAMES, member].append(told)
    assert [len(turns) for turns in rollouts.values()] == [LAST_TURN + 1] * GROUPS * SIBLINGS
    for (index, member), turns in rollouts.items():
        reward = reward_of(index, [turn["card"] for turn in turns])
        if (index, member) == (FAILING_GAME, FAILING_MEMBER):
            reward = FAILED_REWARD
        # The agent does not send the reasoning of turn 1 back, so turn 2 begins another sequence.
        sequences = [turns[:2], turns[2:]] if index == verl_servers.SPLIT_GAME else [turns]
        yield from (row_of(sequence, reward) for sequence in sequences)


def row_of(turns, reward):
    start = len(turns[0]["prompt"])
    turns = [turn for turn in turns if len(turn["prompt"]) < start + RESPONSE_LENGTH]
    logprobs = []
    for turn in turns:
        logprobs += [0.0] * (len(turn["prompt"]) - start - len(logprobs))
        logprobs += [turn["logprob"]] * len(turn["ids"])
    logprobs = logprobs[:RESPONSE_LENGTH]
    return {
        "prompts": turns[0]["prompt"],
        "responses": (turns[-1]["prompt"] + turns[-1]["ids"])[start:][:RESPONSE_LENGTH],
        "response_mask": [int(logprob != 0) for logprob in logprobs],
        "rollout_log_probs": logprobs,
        "rm_scores": [0.0] * (len(logprobs) - 1) + [reward],
        "versions": [turns[0]["version"], turns[-1]["version"]],
    }


def comparable(row):
    scores = [round(score, 4) + 0.0 for score in row["rm_scores"]]  # verl has them as float32
    return json.dumps(row | {"rm_scores": scores, "advantages": None}, sort_keys=True)


def check_rows(life):
    """Check an attempt that has generated all the tokens that it trains on."""
    for told in of("learns", life):
        expected = expected_rows(range((told["step"] - 1) * GROUPS, told["step"] * GROUPS), life)
        assert sorted(map(comparable, told["rows"])) == sorted(map(comparable, expected)), (
            f"the rows of step {told['step']} are not what the model has generated"
        )
    assert all(told["sampling"] == verl_servers.TRAINING for told in of("turn", life))


def check_validation(life):
    calls = of("validates", life)
    assert all(told["sampling"] == verl_servers.VALIDATION for told in calls)
    indexes = range(train.GAMES, train.GAMES + 2)
    per_validation = len(indexes) * VALIDATIONS * (LAST_TURN + 1)
    steps = range(0, STEPS + 1, 4)
    assert [told["version"] for told in calls] == sorted([*steps] * per_validation)
    mean = sum(reward_of(index, [4] * (LAST_TURN + 1)) for index in indexes) / len(indexes)
    logged = {
        told["step"]: value
        for told in of("logs", life)
        for name, value in told["data"].items()
        if name.endswith(f"/reward/mean@{VALIDATIONS}")
    }
    assert list(logged) == list(steps)
    assert all(abs(reward - mean) < 1e-6 for reward in logged.values())


def totals_of(life):
    totals = Counter()
    for told in of("logs", life):
        totals.update(told["data"])
    return totals


def check_metrics(life):
    totals = totals_of(life)
    epochs = STEPS * GROUPS // train.GAMES
    assert totals["quiesce/rollouts"] == STEPS * GROUPS * SIBLINGS
    assert totals["quiesce/rows"] == sum(len(told["rows"]) for told in of("learns", life))
    assert totals["quiesce/rows"] > totals["quiesce/rollouts"]
    assert totals["quiesce/failed"] == epochs
    assert totals["quiesce/left_out"] == 0
    assert totals["quiesce/truncated"] == epochs * SIBLINGS


def check_salts(mode, lives):
    """Check that a KV store which outlives all attempts never mixes the entries of two weights."""
    calls = of("caches", *lives)
    salts = {told["salt"] for told in calls}
    if SALT not in MODES[mode]:
        assert salts == {None}
        return
    assert None not in salts
    assert len({(told["salt"], told["weights"]) for told in calls}) == len(salts)
    # Within an attempt, calls to the same weights share their entries.
    assert len(salts) == sum(len({told["weights"] for told in of("caches", one)}) for one in lives)


def check_work_is_kept(kills, lives):
    """Check that no turn is repeated which was finished when verl last sampled a batch."""
    for number, (doing, step) in enumerate(kills, 1):
        sampled = step - 1 if doing == "generating" else step
        again = set(harness.turns_in(lives[number]))
        for told in of("turn", *lives[:number]):
            group, _, turn = told["turn"]
            # The schedule samples the first half of the next step's rollouts ahead of time.
            is_ahead = group // GROUPS == sampled > told["version"] and turn < TURNS // 2
            if group // GROUPS < sampled or is_ahead:
                assert tuple(told["turn"]) not in again, f"{told['turn']} was generated again"


def check_going_back(mode, folder):
    step = STEPS - CHECKPOINT_EVERY
    back = [
        "trainer.resume_mode=resume_path",
        f"trainer.resume_from_path={folder}/global_step_{step}",
    ]
    (folder / "life_0.jsonl").rename(folder / "whole.jsonl")
    (life,) = harness.run(partial(live, mode, back), folder, [None], quiesce=True)
    assert [told["step"] for told in of("learns", life)] == list(range(step + 1, STEPS + 1))
    check_rows(life)


def check_error_stops_verl(mode, folder):
    broken = [f"quiesce.agent={verl_agent.__name__}:call_another_model"]
    ending = ""
    try:
        harness.run(partial(live, mode, broken), folder, [None], quiesce=True)
    except AssertionError as error:
        ending = str(error)
    assert "SetupError" in ending, ending
    assert ending.endswith("exit 1"), ending


def check_left_out(folder):
    """Check that verl learns of a group without rows, which it then replaces with the next one."""
    settings = [
        f"quiesce.agent={verl_agent.__name__}:leave_out_first_game",
        "trainer.v1.sampler.sync_refill_failed_groups=true",
        "data.gen_batch_size=1",
        "trainer.total_training_steps=1",
    ]
    (life,) = harness.run(partial(live, "sync", settings), folder, [None], quiesce=True)
    (learned,) = of("learns", life)
    expected = expected_rows(range(1, GROUPS + 1), life)
    assert sorted(map(comparable, learned["rows"])) == sorted(map(comparable, expected))
    totals = totals_of(life)
    assert totals["quiesce/rollouts"] == (GROUPS + 1) * SIBLINGS
    assert totals["quiesce/left_out"] == SIBLINGS


def check_refusal(folder):
    """Check that the manager finds verl's defaults, in its file and in its class."""
    with initialize_config_module("verl.trainer.config", version_base=None):
        changes = [
            f"{ROLLOUT}.ignore_eos=true",
            f"+{ROLLOUT}.prefix_cache_namespace=mine",
            f"+{ROLLOUT}.moe_tensor_parallel_size=1",
            f"{ROLLOUT}.gpu_memory_utilization=0.8",
        ]
        config = compose("ppo_trainer", [*train.JOB, *train.QUIESCE, *changes])
    config.trainer.default_local_dir = str(folder)
    refusal = ""
    try:
        JobManager(config)
    except ValueError as error:
        refusal = str(error)
    assert re.findall(rf"{ROLLOUT}\.(\w+)", refusal) == ["ignore_eos", "prefix_cache_namespace"]


def check_program(folder):
    """Without a schedule no two runs are equal, so check each row on its own."""
    attempt = partial(live, "separate_async", PROGRAM)
    # The stand-in counts updates, and each of verl's six steps has two.
    lives = harness.run(attempt, folder, [("training", 7), None], quiesce=True)
    generated = {
        json.dumps([told["prompt"], told["ids"], told["logprob"], told["version"] // 2]): told
        for told in of("turn", *lives)
    }
    updates = {told["step"]: told["rows"] for told in of("learns", *lives)}
    assert list(updates) == list(range(1, STEPS + 1))
    for update, rows in updates.items():
        rewards = defaultdict(set)
        for row in rows:
            logprob, version = row["rollout_log_probs"][0], row["versions"][0]
            # No generation is trained on twice.
            told = generated.pop(json.dumps([row["prompts"], row["responses"], logprob, version]))
            assert version <= (update - 1) // 2, "a row comes from the weights of a later step"
            assert row["rm_scores"][-1] == (told["card"] <= 4)
            rewards[told["turn"][0] % train.GAMES].add(row["rm_scores"][-1])
        assert len(rows) == GROUPS * SIBLINGS
        assert all(len(both) == 2 for both in rewards.values())
    assert not of("exposed", *lives)


def check_mode(mode, folder, kills, *, short):
    attempt = partial(live, mode, [])
    (whole,) = harness.run(attempt, folder / "whole", [None], quiesce=True)
    check_rows(whole)
    check_validation(whole)
    check_metrics(whole)
    lives = harness.run(attempt, folder / "killed", [*kills, None], quiesce=True)
    harness.check_batches(whole, lives)
    harness.check_no_warnings(folder / "killed")
    assert "has not committed" not in (folder / "killed" / "log.txt").read_text()
    check_work_is_kept(kills, lives)
    check_salts(mode, [whole, *lives])
    assert not of("exposed", whole, *lives), "a model call met an abort or a sleeping server"
    if not short:
        check_going_back(mode, folder / "whole")
        check_error_stops_verl(mode, folder / "broken")
    harness.print_costs(f"{verl_world.TITLE}, `Job`, {mode}", kills, [lives])


def drill(folder, kills, *, short):
    checks = {
        "refusal": check_refusal,
        "guide": check_guide,
        "left_out": check_left_out,
        "program": check_program,
    }
    # The short drill has only the mode in which rollouts span the servers' sleep.
    default = "refusal guide colocate_async" if short else " ".join([*checks, *MODES])
    for case in os.environ.get("VERL_CASES", default).split():
        if case in checks:
            checks[case](folder / case)
        else:
            check_mode(case, folder / case, kills, short=short)
