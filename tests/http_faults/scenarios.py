"""Save and restore scenarios in which one call fails, and the checks that must pass afterwards."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import httpx
from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Aborted, RestoreFailed, Saved, SaveOutcome, Skipped
from quiesce.participants.gym.protocol import wire
from quiesce.storage.folder.maintenance import read_catalog
from tests.harness.job import (
    GROUP,
    MODEL,
    MODEL_S,
    ONE_ACTOR,
    PROMPTS,
    TURNS,
    InProcessJob,
    InProcessTrainer,
    Servers,
    result_of,
)
from tests.harness.network import Call, Deliver
from tests.http_faults.faults import ANSWERS, FAULTS, NEXT_S

RESULTS = {f"p{prompt}_g{n}": result_of(prompt) for prompt in range(PROMPTS) for n in range(GROUP)}
BUSY_S = MODEL_S - 1.5  # A save that begins at this time waits briefly for the model.


# "without" means that the snapshot left some rollouts out (S13).
SAVED, WITHOUT, ABORTED = SAVES = ("saved", "without", "aborted")


class Violation(AssertionError):
    """An invariant was violated."""


@frozen
class Hit:
    """The call that a fault hit. `phase` is the phase of the target server's hold, and `became` is
    the outcome of the save, one of SAVES."""

    kind: str
    call: Call
    phase: str
    became: str = ""

    @property
    def loses_nothing(self) -> bool:
        """Whether no server lost its state and no agent loop saw the fault."""
        if self.kind in ANSWERS or self.call.callee == MODEL:
            return self.call.path.startswith(wire.PREFIX)
        return not self.kind.startswith("server killed")


Scenario = Callable[[Path, str, int], Awaitable[Hit | None]]


async def save(root: Path, kind: str, at: int, actors: Sequence[Servers] = ONE_ACTOR) -> Hit | None:
    """Inject a fault at call `at` of a save, or return None if the save has fewer calls. For odd
    `at`, the save begins in the second turn, when rollouts have sessions that they could lose."""
    job = InProcessJob(root, actors)
    trainer = await busy(job)
    await asyncio.sleep(MODEL_S * (at % 2))
    hits = _arm(job, kind, at)
    outcome = await trainer.does(trainer.engine.save())
    job.network.armed = False
    if not hits:
        return None
    found = read_catalog(root).eligible
    if isinstance(outcome, Saved):
        _must(outcome.snapshot in found, f"{outcome} is not there")
    elif outcome is not None:
        _must(isinstance(outcome, Aborted) and not found, f"{outcome}, and there is {found}")
    await _free(job)
    if trainer.process.state != "dead":
        again = await trainer.does(trainer.engine.save())
        _must(isinstance(again, Saved | Skipped), f"the next save: {again}")
        _must(bool(read_catalog(root).eligible), f"no snapshot after {again}")
        trainer.process.kill()
    await finish(job, hits[0])
    return evolve(hits[0], became=_became(outcome))


def _became(outcome: SaveOutcome | None) -> str:
    """Classify a save's outcome. Return "" if its trainer died."""
    if isinstance(outcome, Saved):
        return WITHOUT if outcome.left_out else SAVED
    return ABORTED if isinstance(outcome, Aborted) else ""


async def restore(root: Path, kind: str, at: int) -> Hit | None:
    """Like `save`, but inject the fault into a restore into servers that are still running."""
    job = InProcessJob(root)
    trainer = await busy(job)
    saved = await trainer.does(trainer.engine.save())
    _must(isinstance(saved, Saved), str(saved))
    await asyncio.sleep(BUSY_S)  # Wait until the next turn is nearly over too.
    trainer.process.kill()
    trainer = job.start_trainer()
    hits = _arm(job, kind, at)
    try:
        await trainer.restore()
    except RestoreFailed:
        trainer.process.kill()  # The trainer exits, and `finish` starts another one.
    job.network.armed = False
    if not hits:
        return None
    if trainer.process.state == "dead":
        await _free(job)
    await finish(job, hits[0])
    return hits[0]


SCENARIOS: dict[str, Scenario] = {"save": save, "restore": restore}


async def busy(job: InProcessJob) -> InProcessTrainer:
    """Start a trainer, and return it once all its rollouts are in flight."""
    trainer = job.start_trainer()
    await trainer.restore()
    await asyncio.sleep(BUSY_S)
    return trainer


def _arm(job: InProcessJob, kind: str, at: int) -> list[Hit]:
    """Schedule a fault for call `at`, and return a list that records the hit when it happens."""
    hits: list[Hit] = []

    async def goes_wrong(call: Call, deliver: Deliver) -> httpx.Response:
        hits.append(Hit(kind, call, job.phase(call.callee)))
        return await FAULTS[kind](job, call, deliver)

    job.network.fault, job.network.at, job.network.armed = goes_wrong, at, True
    return hits


async def _free(job: InProcessJob) -> None:
    """Check that no server is still held once the leases have expired (H3)."""
    await asyncio.sleep(NEXT_S)
    _must(not job.held(), f"still held: {job.held()}")


async def finish(job: InProcessJob, hit: Hit | None = None) -> None:
    """Run the job to its end. Each rollout must have one row, with each effect applied once."""
    trainer = job.trainer
    if trainer.process.state == "dead":
        trainer = job.start_trainer()
        await trainer.restore()
    assert trainer.working is not None
    await trainer.does(trainer.working)
    if hit is None or hit.loses_nothing:
        anew = [entry.rollout_id for entry in trainer.rl.ledger.entries() if entry.start_overs]
        _must(not anew, f"these started over: {anew}")
    rows = await trainer.rows()
    _must(rows.keys() == RESULTS.keys(), f"training rows of {sorted(rows)}")
    for name, row in rows.items():
        _must(json.loads(row["result"]) == RESULTS[name], f"{name}: not each effect once: {row}")
        _must(len(row["token_ids"]) == row["turns"] == TURNS, f"{name} lacks a turn: {row}")
    _must(not job.held(), f"held at the end: {job.held()}")


def _must(holds: bool, what: str) -> None:
    if not holds:
        raise Violation(what)
