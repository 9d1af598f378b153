"""Scores finished rollouts again with the current code, without calling the model."""

from __future__ import annotations

import asyncio
import contextlib
import json
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.jobs.agents import Agent, CommandAgent, TerminalAgent
from quiesce.jobs.launching.launcher import START_TIMEOUT_S
from quiesce.jobs.launching.local_launcher import LocalLauncher
from quiesce.jobs.launching.servers import ServerSpec
from quiesce.jobs.playing.controllers import JobController
from quiesce.jobs.playing.finished_journals import result_digest_of
from quiesce.jobs.results import assemble
from quiesce.jobs.sandboxes import SAVE_POINTS
from quiesce.models.trained_models import TrainedModels
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.results import end_columns
from quiesce.participants.controller.training_rows import PICKLE
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.placement import home
from quiesce.participants.histories.history import History
from quiesce.participants.histories.live import TIMEOUT_S
from quiesce.participants.histories.rescoring import repeats_every_turn, until_last_reply
from quiesce.storage.journal.journal import Entry
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import counted, logger

log = logger("quiesce.job")

MAX_WITHHELD_RUNS = 6  # Each waits longer for its judge.
TRIES = 3  # for a rollout whose worker dies
_RESULT_COLUMNS: Sequence[str] = ("reward", "result", PICKLE, "end", "error")
REFUSING_TURNS = {
    "_refuses_turns": True,
    "tokens": "given",
    "token_mode": "off",
    "check_logprobs": False,
}
# Why rollouts keep their results.
NO_RECORDING = "their conversations are not in the folder"
NO_SANDBOX = "no state of their sandbox was retained"
OTHER_REQUESTS = "they need a reply of the model that was not recorded"
OTHER_TOOL_RESULTS = "a tool now answers their earlier calls differently"
SERVER_FAILED = "a server has failed"
NOW_FAILS = "the new code fails on them"


class NotRescored(Exception):
    """A rollout keeps its result, for this reason."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.detail = detail


class Replayer:
    """Replays recordings on servers that refuse new turns.

    Args:
        is_outdated: Whether a recorded call has to be made again, wherever it is in the rollout.
    """

    def __init__(
        self,
        gym: GymCoordinator,
        trained: TrainedModels,
        *,
        has_sandbox: bool,
        is_program: bool,
        is_outdated: Callable[[Entry], bool] = lambda _: False,
    ) -> None:
        self._gym = gym
        self._trained = trained
        self._has_sandbox = has_sandbox
        self._is_program = is_program
        self._has_terminal = has_sandbox and not is_program
        self._is_outdated = is_outdated
        self._retrying = asyncio.Lock()

    async def replay(
        self, old: History, task: dict[str, Any], numbers: Iterator[int], *, reruns_tools: bool
    ) -> tuple[wire.RunReply, bool]:
        """Run the current agent on a recording, with run numbers from `numbers`.

        Returns:
            Its reply, and whether it got recorded results of tools or steps.

        Raises:
            NotRescored: It does not have the same turns.
        """
        replay = partial(self._replay, old, task, numbers)
        try:
            return await replay(reruns_tools=reruns_tools)
        except NotRescored as why:
            has_changed = why.reason == OTHER_REQUESTS and task != old.task
            if not (self._has_terminal and (why.reason == NO_SANDBOX or has_changed)):
                raise
            return await replay(reruns_tools=True)  # Its commands rebuild the sandbox.

    async def _replay(
        self, old: History, task: dict[str, Any], numbers: Iterator[int], *, reruns_tools: bool
    ) -> tuple[wire.RunReply, bool]:
        trained = self._trained
        try:
            past, reuses_tools = until_last_reply(
                old, task, trained, reruns_tools=reruns_tools, is_outdated=self._is_outdated
            )
        except Refused:
            raise NotRescored(NO_SANDBOX) from None
        for tries_left in reversed(range(TRIES)):
            # A worker's death hits all of its rollouts, so they try again one at a time.
            async with self._retrying if tries_left < TRIES - 1 else contextlib.nullcontext():
                try:
                    reply = await self._run_once(old.rollout_id, numbers, task, past)
                    break
                except Refused as refusal:
                    if (reason := self._reason_for(refusal)) != SERVER_FAILED or not tries_left:
                        raise NotRescored(reason, refusal.detail) from None
                    await self._gym.until_up(START_TIMEOUT_S)
        if reply.is_outage:
            raise NotRescored(SERVER_FAILED, reply.error or "")
        if not repeats_every_turn(History.of_reply(reply).journal, old.journal, trained):
            raise NotRescored(OTHER_REQUESTS, "The agent now ends before its last recorded call.")
        return reply, reuses_tools and not self._has_terminal

    async def _run_once(
        self, name: str, numbers: Iterator[int], task: dict[str, Any], past: dict[str, Any]
    ) -> wire.RunReply:
        request = wire.RunRequest(
            rollout_id=name,
            attempt_index=0,
            incarnation=0,
            lineage=0,
            expect="fresh",
            task=task,
            past=past,
            go_back=not self._is_program,  # A program would only warn of it.
            with_journal=True,
        )
        runs_left = MAX_WITHHELD_RUNS
        try:
            server = home(name, await self._gym.agents())
            while True:
                number = next(numbers)
                request = evolve(request, attempt_index=number, lineage=number)
                try:
                    return await self._gym.run_rollout(server, request)
                except Refused as refusal:
                    runs_left -= 1
                    if refusal.code != wire.WITHHELD or not runs_left:
                        raise
        finally:
            with contextlib.suppress(Refused):
                await self._gym.retire([name], TIMEOUT_S, 0)

    def _reason_for(self, refusal: Refused) -> str:
        if refusal.code == wire.SERVER_LOST and self._has_terminal:
            return NO_SANDBOX
        reasons = {
            wire.NOT_RECORDED: OTHER_REQUESTS,
            wire.REPLAY_MISMATCH: OTHER_REQUESTS,
            wire.REVISION_MISMATCH: OTHER_TOOL_RESULTS,
            NOT_FORKABLE: NO_SANDBOX if self._has_sandbox else OTHER_TOOL_RESULTS,
        }
        return reasons.get(refusal.code, SERVER_FAILED)


def rescored_history(old: History, reply: wire.RunReply) -> History:
    """Return the recording that belongs to a new result, for readers and the next rescoring."""
    replayed = History.of_reply(reply).journal
    is_loop = old.journal.kind == "loop"
    journal = evolve(replayed, resumptions=old.journal.resumptions) if is_loop else old.journal
    return evolve(
        old, run=reply.attempt_index, journal=journal, result=reply.result, error=reply.error
    )


class JobRescoring:
    """Gives new results to the finished rollouts that a job has restored.

    It takes them all, because the fix may be in something that no digest covers.
    It uses servers of its own, so that no snapshot sees its runs.

    Args:
        specs: Those servers, which must refuse new turns.
    """

    def __init__(
        self,
        root: Path,
        agent: Agent,
        specs: Sequence[ServerSpec],
        *,
        concurrency: int,
        reruns_tools: bool,
    ) -> None:
        self._root = root
        self._agent = agent
        self._specs = specs
        self._concurrency = concurrency
        self._reruns_tools = reruns_tools
        self._tried: set[str] = set()
        self._running = asyncio.Lock()

    async def __call__(self, rl: JobController) -> None:
        """Try each such rollout once. One that cannot be rescored keeps its result and its mark."""
        async with self._running:
            while entries := [
                entry
                for entry in rl.old_code.finished(rl.ledger, with_tools=self._reruns_tools)
                if entry.rollout_id not in self._tried
            ]:
                await self._rescore_all(rl, entries)

    async def _rescore_all(self, rl: JobController, entries: Sequence[LedgerEntry]) -> None:
        left = Counter[str]()
        reused: list[bool] = []
        remaining = iter(entries)

        async def work(replayer: Replayer) -> None:
            for entry in remaining:
                try:
                    reused.append(await self._rescore(rl, replayer, entry))
                except NotRescored as why:
                    left[why.reason] += 1
                self._tried.add(entry.rollout_id)

        scratch = scratch_servers(self._root, self._specs, MemoryDataPlane(), rescores=True)
        async with scratch as servers:
            replayer = Replayer(
                servers.gym,
                rl.settings.trained,
                has_sandbox=isinstance(self._agent, CommandAgent | TerminalAgent),
                is_program=isinstance(self._agent, CommandAgent),
            )
            async with asyncio.TaskGroup() as workers:
                for _ in entries[: self._concurrency]:
                    workers.create_task(work(replayer))
        for reason, rollouts in left.items():
            log.warning(
                "Could not rescore %s, because %s. They keep their results, marked old_code if "
                "the code has changed. To start them over, pass fresh_rollouts=True.",
                counted(rollouts, "rollout"),
                reason,
            )
        if any(reused):
            log.warning(
                "The rescoring of %s has used recorded results of tools or steps, so they stay "
                "marked old_code if the code has changed. If your fix is in one of those, pass "
                'rescore="rerun_tools".',
                counted(sum(reused), "rollout"),
            )

    async def _rescore(self, rl: JobController, replayer: Replayer, entry: LedgerEntry) -> bool:
        """Rescore a rollout, and return whether it got recorded results of tools or steps."""
        old = None
        if rl.finished_journals is not None:
            recording = rl.old_code.recording_of(entry)
            old = await to_daemon(rl.finished_journals.history_of, recording, rl.ledger)
        if old is None or rl.archive is None:
            raise NotRescored(NO_RECORDING)
        reply, reuses_tools = await replayer.replay(
            old, dict(old.task or {}), count(old.run + 1), reruns_tools=self._reruns_tools
        )
        failure = wire.error_in(reply)
        if failure and failure.kind not in rl.settings.policy.reported:
            raise NotRescored(NOW_FAILS)
        try:
            row = assemble((), reply) | end_columns(reply, entry)
        except ValueError:
            raise NotRescored(NOW_FAILS) from None
        columns = {name: row[name] for name in _RESULT_COLUMNS if name in row}
        new = rescored_history(old, reply)
        digest = result_digest_of(new)
        run = old.run
        # Even with the same reward, the next rescoring must not get the old results of tools.
        if self._reruns_tools or digest != result_digest_of(old):
            await rl.archive.keep(new, rl.incarnation)
            run = new.run
        async with rl.mutation("finish"):  # Otherwise the next save would find nothing new.
            rl.old_code.note_rescored(
                entry, json.dumps(columns), (run, digest), reuses_tools=reuses_tools
            )
        return reuses_tools


@contextlib.asynccontextmanager
async def scratch_servers(
    folder: Path, specs: Sequence[ServerSpec], plane: MemoryDataPlane, *, rescores: bool = False
) -> AsyncIterator[LocalLauncher]:
    """Start servers that share the retained sandbox states with the run in `folder`.

    With `rescores`, the code that they load counts as that run's.
    """
    specs = [evolve(spec, private_paths=(*spec.private_paths, folder)) for spec in specs]
    with tempfile.TemporaryDirectory(prefix="quiesce-fork-") as root:
        _share_sandbox_states(folder, Path(root))
        launcher = LocalLauncher(specs, Path(root), job_folder=folder if rescores else None)
        async with launcher.connected(plane) as servers:
            await servers.start()
            yield servers


def _share_sandbox_states(folder: Path, root: Path) -> None:
    """Let servers with another root use the sandbox states that the run has retained."""
    if (folder / SAVE_POINTS).is_dir():
        (root / SAVE_POINTS).symlink_to(folder.absolute() / SAVE_POINTS)
