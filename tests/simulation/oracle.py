"""Checks the training rows and the state that remains at the end of a job.

It knows only what the model has generated and what the user's code would have computed from that.
"""

from __future__ import annotations

import json
from collections import Counter

from quiesce.controller import CAPTURE, TRAIN
from tests.simulation.cluster import SimulatedCluster
from tests.simulation.model import GIVEN, Generation, logprob_of
from tests.simulation.trainer import GROUP_SIZE, Disk, SimulatedTrainer, Update, tasks_of


def check_rows(cluster: SimulatedCluster, disk: Disk) -> None:
    """Check every row that any checkpoint was trained on, including checkpoints that were lost."""
    for line in disk.checkpoints.values():
        for group, rows in line[-1:]:
            cluster.story.counts["groups trained"] += 1
            if sorted(rows) != [f"{group}_g{number}" for number in range(GROUP_SIZE)]:
                cluster.story.fail("a group has the wrong members", f"{group}: {sorted(rows)}")
            for name, row in rows.items():
                _check_row(cluster, name, row)
                for token, label in zip(row["token_ids"], row["policy_version"], strict=False):
                    _check_label(cluster, disk.updates, cluster.model.generations[token], label)


def _check_row(cluster: SimulatedCluster, name: str, row: dict) -> None:
    result, task = json.loads(row["result"]), tasks_of(cluster.setup)[row["prompt"]]
    tokens, width = result["tokens"], 2 if task["style"] == "parallel" else 1
    sampled = [token for token in tokens if token < GIVEN]
    contexts = [tokens[: tokens.index(token) // width * width] for token in sampled]
    states = [tokens[: count + 1] for count in range(len(tokens))] * (task["style"] != "program")
    generations = list(map(cluster.model.generations.get, sampled))
    found = row | result | {"reward": row["reward"], "length": len(tokens)}
    found["origins"] = [(it.prompt, it.context) for it in generations]
    expected = {
        "length": task["turns"] * width,
        "token_ids": sampled,
        "logprobs": list(map(logprob_of, sampled)),
        "prompt_token_ids": [token for context in contexts for token in (row["prompt"], *context)],
        "origins": [(row["prompt"], context) for context in contexts],
        "states": [*states, tokens],
        "reward": sum(tokens) % 97 / 97,
    }
    for column, value in expected.items():
        if found[column] != value:
            cluster.story.fail(f"wrong row: {column}", f"{name}: {found[column]}, not {value}")


def _check_label(
    cluster: SimulatedCluster, updates: list[Update], made: Generation, label: int
) -> None:
    """Check that a token is labelled with the version that generated it, or as unknown."""
    if label == -1 or set(made.versions) == {label}:
        return
    earlier = [update for update in updates if update.began_s <= made.ended_s]
    overlapped = [update for update in earlier if made.began_s <= update.ended_s]
    untold = [it for it in (*overlapped, *earlier[-1:]) if made.server not in it.told]
    detail = f"{made} is labelled {label}"
    if untold or not all(update.was_held for update in overlapped):
        cluster.story.meet_limit("a version label after a pause that failed or missed", detail)
    else:
        cluster.story.fail("wrong row: policy_version", detail)


def check_training(trainer: SimulatedTrainer, unwanted: set[int]) -> None:
    """Check that the final checkpoint has each prompt and each token once."""
    story, setup = trainer.cluster.story, trainer.cluster.setup
    line = trainer.disk.checkpoints[trainer.anchor.fingerprint]
    rows = [row for _, its_rows in line for row in its_rows.values()]
    prompts = Counter(row["prompt"] for row in rows if "parent" not in row)
    tokens = Counter(
        token
        for row in rows
        for number, token in enumerate(row["token_ids"])
        if "shared" not in row or not row["shared"][number]
    )
    if max(prompts.values(), default=0) > GROUP_SIZE or max(tokens.values(), default=0) > 1:
        story.fail("trained twice", f"{prompts}, tokens {tokens.most_common(3)}")
    wanted = {task["prompt"] for task in tasks_of(setup) if not task["is_bad"]} - unwanted
    if missing := wanted - prompts.keys():
        story.fail("never trained", f"{missing}, dropped {trainer.rl.ledger.totals.dropped}")


async def check_leftovers(trainer: SimulatedTrainer, inherited: set[str]) -> None:
    """Check that no rows, files, holds or rollouts are left in the job or its running servers.

    Args:
        inherited: The rows that already existed at a start without a snapshot, which keeps them.
    """
    cluster = trainer.cluster
    rows = {*await trainer.plane.keys(CAPTURE), *await trainer.plane.keys(TRAIN)}
    if rows & inherited:
        cluster.story.meet_limit("a start from nothing keeps the rows that it finds", rows)
    left = {
        "rows": rows - inherited,
        "ledger entries": [entry.rollout_id for entry in trainer.rl.ledger.entries()],
        "journals": [path.name for path in cluster.root.glob("journals/*/*")],
        "files": [path.name for it in ("tmp*", "trash*") for path in cluster.root.glob(it)],
    }
    for name in cluster.setup.servers:
        if cluster.process(name).state == "runs":
            server = cluster.servers[name]
            left[f"holds on {name[:-2]}"] = server.gate.closed
            if name in cluster.tools:
                in_app = cluster.tools[name].sessions if cluster.setup.has_codec else ()
                state = [*server._sessions.entries, *in_app]
            elif name.startswith("policy"):
                state = [*server._ledgers.entries]
            else:
                sandbox = cluster.sandboxes.get(name)
                state = [*server._rollouts.entries, *(sandbox.programs if sandbox else ())]
            left.setdefault(f"rollouts on {name[:-2]}", []).extend(state)
    for what, names in left.items():
        if names:
            cluster.story.fail(f"left behind: {what}", names)
