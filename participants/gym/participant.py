"""The Gym participant, which turns the engine's hooks into calls to coordinators.

It also reads Gym's part of a snapshot without any server, for `quiesce show` and `quiesce verify`.
Each server's files are read by the same code that stages them at a restore, so whatever a server
would refuse is refused here too. The files of third-party servers are skipped.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from typing import Any

from attrs import asdict, evolve

from quiesce.fsm.ports.outcome import (
    NotReleased,
    Refused,
    SnapshotRejected,
    Unavailable,
    Unresponsive,
)
from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Pause, Restore
from quiesce.fsm.ports.store import Fence, FileEntry, SavedPart
from quiesce.fsm.tables import hold
from quiesce.participants.data_plane.participant import CAPTURE_ROW
from quiesce.participants.gym.client import topology
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import (
    Timing,
    gather_all,
    gather_or_cancel,
    gather_refusals,
)
from quiesce.participants.gym.client.ray_handle import as_local_actor
from quiesce.participants.gym.protocol import merge, placement, weights, wire
from quiesce.participants.gym.protocol.offload import offload_if_long
from quiesce.participants.gym.protocol.recovery import Recall
from quiesce.participants.gym.shutdowns import ServerShutdowns
from quiesce.participants.gym.versions import VersionHistory, WeightsLog
from quiesce.util.logs import logger

log = logger("quiesce.gym")

DISCOVER_TIMEOUT_S = 30.0
REPORT_EVERY_S = 5.0
CHECK_EVERY_S = 1.5  # between health checks, while a step of a hold is still running
SHORT_ROUND_S = 0.2  # a precopy round that is this short is not repeated
# The phases that a server may be in after each step. In any other, its hold is lost (S4).
CLOSED = frozenset({hold.CLOSING, hold.HELD, hold.COMMITTED})
QUIET = frozenset({hold.HELD, hold.COMMITTED})
FENCED = frozenset({hold.FENCING, hold.FENCED, hold.STAGED})


class Gym(Participant):
    """The participant that saves and restores all agent, policy and resource servers.

    A snapshot can be restored onto a different number of replicas (R10).

    Args:
        actors: `GymCoordinator`s or their Ray handles. All replicas of a service must belong to one
            actor, and server names must be unique across coordinators.
        discover_timeout_s: How long the servers may take to report their capabilities.
    """

    name = "gym"
    restore_step = "restore_gym"
    repeats_precopy = True

    def __init__(
        self, actors: Sequence[Any], *, discover_timeout_s: float = DISCOVER_TIMEOUT_S
    ) -> None:
        if not actors:
            raise ValueError(
                "Gym needs at least one coordinator. Pass a list with a GymCoordinator."
            )
        self._actors = {
            f"gym actor {number}": as_local_actor(actor) for number, actor in enumerate(actors)
        }
        self._discover_timeout_s = discover_timeout_s
        self._phases: frozenset[str] = frozenset()
        self._saving: Fence | None = None  # from prepare to release
        self._sealing: Fence | None = None  # a released save that is about to call `describe`
        self._files: tuple[FileEntry, ...] = ()  # the files of the last commit
        self._refused: Fence | None = None  # a restore that ended before any server was fenced
        self._versions = VersionHistory()
        self._weights = WeightsLog()
        self._updating: Fence | None = None  # the pause whose block has been allowed to run
        self._cache_problems: set[str] = set()  # the problems that the last update reported
        self._waits_for_calls = True  # `Config.drain`, as a restore has shown it
        self._shares_state = False
        self._merger = merge.CommitMerger()

    async def describe(self) -> Mapping[str, Any]:
        """Return the properties of each service that must be the same at a restore.

        A service's replicas are included only if its state cannot be redistributed.
        """
        limit_s, held = self._discover_timeout_s, self._saving or self._sealing
        self._sealing = None
        found = await self._call_and_merge(
            None, lambda actor: actor.discover_checkpoint_capabilities(limit_s, held)
        )
        self._shares_state = any(server.isolation == "shared" for server in found.values())
        return topology.restore_requirements(found)

    async def _allow_absence(self, attempt: Attempt) -> None:
        """Let a pause continue without blocked servers, unless it must wait for calls (L17)."""
        if isinstance(attempt, Pause) and not (self._waits_for_calls or self._shares_state):
            await self._call_actors(
                lambda actor: actor._allow_absence(attempt.fence), offers="_allow_absence"
            )

    # -- save ----------------------------------------------------------------------------------

    async def precopy(self, attempt: Attempt) -> None:
        """Have the servers write their changed state before a save pauses them.

        A long round is repeated, because many rollouts have taken another turn meanwhile.
        """
        before_s, took_s = math.inf, await self._precopy_round(attempt)
        while SHORT_ROUND_S < took_s < min(before_s, attempt.remaining_s()) / 2:
            before_s, took_s = took_s, await self._precopy_round(attempt)

    async def _precopy_round(self, attempt: Attempt) -> float:
        """Run one round of the precopy, and return how many seconds it took."""
        left_s, message = attempt.remaining_s(), wire.Precopy(**control_fields(attempt))
        await self._call_and_merge(attempt, lambda actor: actor.precopy(message))
        return left_s - attempt.remaining_s()

    async def prepare(self, attempt: Attempt) -> None:
        """Have all servers stop accepting new work."""
        self._phases, self._saving = CLOSED, attempt.fence
        await self._allow_absence(attempt)
        message = wire.Prepare(
            **control_fields(attempt),
            lease_s=attempt.lease_s,
            drain=attempt.drain,
            straggler=attempt.straggler,
        )
        for_policies = {}
        if isinstance(attempt, Pause):
            # A pause may skip a tool, but not a generation, which would continue under the new
            # weights (U6).
            for_policies = {"straggler": "abort", "drain": attempt.drain}
            if not attempt.waits_for_tools:
                message = evolve(message, drain="none")
        await self._call_and_merge(
            attempt, lambda actor: actor.prepare_checkpoint(message, **for_policies)
        )
        if _generations(attempt) != "finish":
            control = wire.Control(**control_fields(attempt))
            await gather_or_cancel(
                {name: at.stop_clocks(control) for name, at in self._actors.items()}
            )

    async def drain(self, attempt: Attempt) -> None:
        """Wait for the servers' calls in flight to end.

        If `attempt` is a pause for a weight update, also announce the update, and suspend the
        generations in flight if the pause asks for that.
        """
        message = wire.Drain(**control_fields(attempt))
        if isinstance(attempt, Pause):  # every server is closed by now
            self._weights.frozen |= attempt.generations == "freeze"
            await self._announce(attempt, paused=True)
        reports = await self._call_and_merge(attempt, lambda actor: actor.drain(message))
        self._phases = QUIET
        if isinstance(attempt, Pause):
            await self._before_update(attempt, reports)
        # Freeze the models only after the drain, because a tool may need one to finish its turn
        # (H7).
        control = wire.Control(**control_fields(attempt))
        if _generations(attempt) == "freeze":
            await self._call_and_merge(attempt, lambda actor: actor.freeze_models(control))
        elif _generations(attempt) == "abort":
            await self._call_and_merge(attempt, lambda actor: actor.abort_generations(control))
        self._updating = attempt.fence if isinstance(attempt, Pause) else None

    async def commit(self, attempt: Attempt) -> Facts:
        """Have each server write its state, and return the merged summary for the manifest."""
        message = wire.Commit(**control_fields(attempt), folder=attempt.folder)
        outlooks = await self._call_actors(lambda actor: actor.outlook(), offers="outlook")
        offered = all(hasattr(actor, "sync_checkpoint") for actor in self._actors.values())
        if attempt.releases_at_cut and offered:
            async with attempt.until_seal(self._syncing(attempt)):
                reports = await self._call_and_merge(
                    attempt, lambda actor: actor.capture_checkpoint(message)
                )
        else:
            reports = await self._call_and_merge(
                attempt, lambda actor: actor.commit_checkpoint(message)
            )
        self._phases, self._files = frozenset({hold.COMMITTED}), ()
        with _refusing_foreign_files():
            self._note_files(attempt, reports)
            facts = await offload_if_long(reports, lambda: self._merger.facts(reports, outlooks))
        return {**facts, **self._versions.facts()}

    @contextlib.asynccontextmanager
    async def _syncing(self, attempt: Attempt) -> AsyncIterator[None]:
        """After the block, wait until the servers have fsynced their files, and register those."""
        yield
        message = wire.Control(**control_fields(attempt))
        reports = await self._call_and_merge(attempt, lambda actor: actor.sync_checkpoint(message))
        with _refusing_foreign_files():
            self._note_files(attempt, reports)
        self._sealing = attempt.fence

    def _note_files(self, attempt: Attempt, reports: Mapping[str, wire.Report]) -> None:
        """Register the servers' files with the save, and remember them for recovery."""
        for report in reports.values():
            attempt.note(report.files)
            self._files += report.files

    async def after_publish(self, attempt: Attempt) -> None:
        """Tell the coordinators to recover lost servers from the new snapshot from now on."""
        incarnation = attempt.fence.incarnation
        newest = Recall(incarnation=incarnation, snapshot=attempt.snapshot_id, files=self._files)
        await self._call_actors(lambda actor: actor.remember(newest), offers="remember")

    # -- pause ---------------------------------------------------------------------------------

    async def new_weights(self, pause: Pause) -> None:
        """Have the servers label tokens with the new policy version, and reset prefix caches.

        Raises:
            Refused: A server has not confirmed, or a cache still holds what older weights computed.
        """
        assert pause.policy_version is not None, "the engine calls this with one"
        message = weights.NewWeights(**control_fields(pause), policy_version=pause.policy_version)
        self._versions = self._versions.with_version(pause.policy_version, pause.anchor)
        is_push = pause.policy_version != weights.UNKNOWN_VERSION
        if is_push:
            self._weights.note_push(f"{weights.pause_id(pause.fence)}/{pause.policy_version}")
        await self._announce(pause, paused=True)
        actors = self._actors.items()
        await gather_all({name: actor.set_policy_version(message) for name, actor in actors})
        # An evaluation may follow in the block, so this cannot wait for the end of the pause.
        await self._after_update(pause, pause.lease_s / 2, is_push=is_push)

    async def _before_update(self, pause: Pause, drained: Mapping[str, wire.Report]) -> None:
        """Tell the policy servers that a weight update is about to begin.

        The message says whether stateless tools, which may use the model, are still running. That
        is read from `drained`, the reports that the servers sent once they had paused.
        """
        tools_work = any(report.runs_in_tools for report in drained.values())
        message = weights.BeforeUpdate(**control_fields(pause), wait_for_tools=tools_work)
        async with self._watching(pause):
            await self._call_actors(
                lambda actor: actor.before_update(message), offers="before_update"
            )

    async def _after_update(self, pause: Pause, timeout_s: float, *, is_push: bool) -> None:
        """Reset the models' prefix caches after a weight update, and log failures.

        A failure that also occurred at the previous update is not logged again. If the weights are
        known to have changed, a stale cache raises Refused(cache_stale).
        """
        message = wire.Control(fence=pause.fence, label=pause.label, timeout_s=timeout_s)
        try:
            results = await self._call_actors(
                lambda actor: actor.after_update(message), offers="after_update"
            )
        except Refused as refusal:
            if refusal.code != weights.CACHE_STALE:
                raise
            if is_push:
                self._cache_problems.add(refusal.detail)
                raise
            results = [[refusal.detail]]
        problems = {problem for result in results for problem in result}
        for problem in sorted(problems - self._cache_problems):
            log.warning(
                "After a weight update, the model server may still use the prefix cache of the "
                "old weights: %s",
                problem,
            )
        self._cache_problems = problems

    async def _end_pause(self, pause: Pause) -> None:
        """Reset prefix caches if the weights may have changed, and announce the pause's end.

        `Refused` is suppressed, so that the caller still goes on to resume the servers.
        """
        with contextlib.suppress(Refused):
            if self._updating == pause.fence:  # the block may have changed the weights at its end
                self._updating = None
                await self._after_update(pause, pause.remaining_s() / 3, is_push=False)
            await self._announce(pause, paused=False)

    async def _confirm_unfrozen(self, attempt: Attempt | Restore) -> None:
        """After a release that reached every server, stop telling new ones to end a freeze (U6)."""
        with contextlib.suppress(Refused):
            outlooks = await self._call_actors(lambda actor: actor.outlook(), offers="outlook")
            if not any(outlook.lost for outlook in outlooks):
                self._weights.frozen = False
                await self._announce(attempt, paused=False)

    async def _announce(self, context: Attempt | Restore, *, paused: bool) -> None:
        """Record the current state of the weights, and have it sent with all later requests."""
        await self._weights.add(context, self._versions, paused=paused)
        await self._announce_newest()

    async def _announce_newest(self) -> None:
        state = self._weights.state
        assert state is not None
        await self._call_actors(
            lambda actor: actor.announce_weights(state), offers="announce_weights"
        )

    async def _renew_all(self, message: wire.Renew) -> dict[str, wire.Report]:
        """Extend a weight-update pause on every server, even if some requests fail (U3).

        Each report's `moved` flag (state has changed) is cleared. Such a pause writes no snapshot,
        so the trainer is free to acknowledge results and drop groups meanwhile.
        """
        calls = {
            name: actor.renew(message, past_losses=True) for name, actor in self._actors.items()
        }
        return {
            name: evolve(report, moved=False)
            for reports in (await gather_all(calls)).values()
            for name, report in reports.items()
        }

    # -- restore -------------------------------------------------------------------------------

    async def fence(self, restore: Restore) -> None:
        """Pause all servers for a restore, and have them reject earlier trainer processes.

        If the job starts without a snapshot, the servers load an empty state. `resume` then ends
        any runs left over from earlier trainers, just as after a real restore (R4).
        """
        if restore.root is not None:
            await self._check_roots(restore)
        self._phases = FENCED
        message = wire.FenceOff(
            **control_fields(restore), lease_s=restore.lease_s, take_over=restore.allow_foreign
        )
        async with _in_background(self._renew_forever(restore)):
            await self._call_and_merge(restore, lambda actor: actor.fence(message))
        if restore.snapshot is None:
            await self._stage(restore, "", (), merge.SavedFacts())

    async def _check_roots(self, restore: Restore) -> None:
        """Raise `Refused` unless all servers can write to the trainer's snapshot folder (W41).

        With `restore.allow_foreign`, log a warning instead. Without this check, a job that starts
        without a snapshot would notice a wrong folder only at its first save.
        """
        timeout_s = min(self._discover_timeout_s, restore.remaining_s() / 10)
        message = wire.Control(fence=restore.fence, label=restore.label, timeout_s=timeout_s)
        if wrong := await self._call_and_merge(restore, lambda actor: actor.wrong_roots(message)):
            detail = (
                f"{wrong[min(wrong)]}. The job's folder is {restore.root}: start "
                f"{merge.join_names(wrong)} with that folder, mounted and given as an absolute path"
            )
            if not restore.allow_foreign:
                self._refused = restore.fence
                raise Refused(wire.IO_ERROR, detail)
            log.warning("every save will fail: %s", detail)

    async def _renew_forever(self, restore: Restore) -> None:
        """Keep the servers' pause from expiring while the `fence` method is running (H3).

        That method waits for calls in flight, which may outlast the pause's time limit. The engine
        sends its own renewals only afterwards.
        """
        while True:
            await asyncio.sleep(restore.lease_s / 3)
            with contextlib.suppress(Refused):  # `fence` reports the error itself
                await self.renew(restore)

    async def restore(self, restore: Restore) -> Facts:
        """Have every server load and validate its snapshot files, without using the state yet.

        Raises:
            SnapshotRejected: A part is damaged or has no server, or the parts contradict each
                other.
        """
        snapshot = restore.snapshot
        if snapshot is None:
            return {}
        files = restore.saved().files()
        try:
            saved_facts = merge.SavedFacts.read(snapshot.facts, files)
            reports = await self._stage(restore, snapshot.id, files, saved_facts)
            self._check_owned(files, reports, snapshot.id)
            facts = await offload_if_long(
                reports, lambda: merge.restore_facts(reports, saved_facts)
            )
            return facts | self._rollback_facts(restore)
        except ValueError as error:
            raise SnapshotRejected(snapshot.id, self.name, str(error)) from error

    def _restored_versions(self, restore: Restore) -> VersionHistory:
        return VersionHistory.restored(restore)

    def _rollback_facts(self, restore: Restore) -> dict[str, Any]:
        rollbacks = self._restored_versions(restore).rollbacks
        return {"_rollbacks": list(map(list, rollbacks))} if rollbacks else {}

    def _check_owned(
        self, files: tuple[FileEntry, ...], reports: Iterable[str], snapshot: str
    ) -> None:
        """Raise `SnapshotRejected` if a saved file belongs to none of the reporting services."""
        services = placement.services(reports)
        if lost := [file.path for file in files if placement.service_at(file.path) not in services]:
            why = (
                "it belongs to no listed server. Start the snapshot's services under their saved "
                "names"
            )
            raise SnapshotRejected(snapshot, merge.join_names(lost), why, way_out="")

    async def take_over(self, restore: Restore) -> None:
        """Adopt a restore that another process began. Refuse if it used other servers."""
        self._phases = frozenset({hold.STAGED})
        ours = set[str]().union(
            *await self._call_actors(lambda actor: actor.take_over(restore.fence))
        )
        staged = set(restore.facts.get(self.name, {}).get("servers", ours))
        if differ := ours ^ staged:
            detail = (
                f"The first process of this split restore staged it on {merge.join_names(staged)}"
            )
            raise Refused(
                "other_topology",
                f"{detail}, but this one has {merge.join_names(ours)}. Give both the same servers "
                f"(they differ in {merge.join_names(differ)}).",
            )

    async def reconcile(self, restore: Restore) -> None:
        """Discard the loaded rollouts that the controller does not continue, or that start over."""
        join = restore.facts.get("controller", {}).get("discard", ())
        own = restore.facts.get(self.name, {}).get("_restarts", {})
        leftovers = tuple(sorted({*join, *own}))
        if leftovers:
            message = wire.Discard(**control_fields(restore), rollouts=leftovers)
            await self._call_and_merge(restore, lambda actor: actor.discard_continuations(message))

    async def rollback(self, restore: Restore) -> None:
        """Undo a failed restore: have the servers drop the state that they loaded, and resume."""
        if restore.fence == self._refused:
            return  # Sending the fence would lock out the trainer that owns these servers.
        message = wire.Release(**control_fields(restore))
        await self._release(restore, lambda actor: actor.rollback(message))

    async def _stage(
        self,
        restore: Restore,
        snapshot: str,
        files: tuple[FileEntry, ...],
        saved_facts: merge.SavedFacts,
    ) -> dict[str, wire.Report]:
        """Have the servers load these files without activating them. Return their reports."""
        message = wire.Stage(
            **control_fields(restore),
            snapshot=snapshot,
            files=files,
            without=tuple(saved_facts.restarts),
            among=saved_facts.displaced,
        )
        carried = {"_carried": tuple(saved_facts.carried)} if saved_facts.carried else {}
        try:
            reports = await self._call_and_merge(
                restore, lambda actor: actor.restore_checkpoint(message, **carried)
            )
        except Refused as refusal:
            if refusal.code != wire.BAD_STATE:
                raise
            raise SnapshotRejected(snapshot, self.name, refusal.detail) from refusal
        self._phases = frozenset({hold.STAGED})
        return reports

    # -- lost servers --------------------------------------------------------------------------

    async def leave_out_silent(self, timeout_s: float) -> Sequence[str]:
        """Name the servers that do not respond in time. They are declared lost."""
        found = list[Sequence[str]]()

        async def check(limit_s: float) -> None:
            """Declare unresponsive replicas lost, then check that the other servers respond."""
            found.extend(await self._call_actors(lambda actor: actor.look(limit_s), offers="look"))
            # This raises Unavailable for an unreachable server that no replica can replace (S16).
            await self._call_actors(lambda actor: actor.discover_checkpoint_capabilities(limit_s))

        try:
            await check(timeout_s)
        except Unavailable:  # A replica may have failed between the two steps.
            await check(timeout_s / 2)
        if any(found):  # Recover now, because a save with a deadline has no precopy to do it (L3).
            with contextlib.suppress(TimeoutError):  # The affected rollouts request it too.
                async with asyncio.timeout(timeout_s / 2):
                    await self._call_actors(lambda actor: actor.recover(), offers="recover")
        return [name for names in found for name in names]

    async def check_stand_ins(self, names: Sequence[str], timeout_s: float) -> None:
        """Check that other replicas can take the rollouts of these servers now.

        Args:
            names: The servers to be replaced.
            timeout_s: How long a server may take to respond.

        Raises:
            ValueError: A server is unknown, or no other replica can replace it.
        """
        async with self.handing_over(names, timeout_s):
            pass

    async def _reserve_replacements(self, names: Sequence[str], timeout_s: float) -> None:
        """Mark these servers as leaving, after checking that replicas can take their rollouts.

        Raises ValueError if a server is unknown, or no replica can replace it.
        """
        results = await self._call_actors(lambda actor: actor.stand_ins(names, timeout_s))
        found = {name: others for result in results for name, others in result.items()}
        if unknown := {*names} - found.keys():
            raise ValueError(
                f"There is no Gym server {merge.join_names(unknown)}. Use a name from the "
                "coordinator's list."
            )
        if alone := [name for name, others in found.items() if not others]:
            raise ValueError(
                f"No other replica can take the rollouts of {merge.join_names(alone)}. Instead of "
                "handing over, take a snapshot with save_before(), then start a replacement "
                "server at the same address."
            )

    @contextlib.asynccontextmanager
    async def handing_over(self, names: Sequence[str], timeout_s: float) -> AsyncIterator[None]:
        """Mark these servers as leaving during the block, so they take over no one's rollouts.

        Raises ValueError if a server is unknown, or no other replica can replace it.
        """
        try:
            await self._reserve_replacements(names, timeout_s)
            yield
        finally:
            await self._call_actors(lambda actor: actor.stay(names), offers="stay")

    async def leave(self, names: Sequence[str]) -> None:
        """Move the rollouts of these servers to their replicas, until the servers restart."""
        await self._call_actors(lambda actor: actor.leave(names))

    # `until_preempted` learns from this which servers have got SIGTERM (S21).
    def server_shutdowns(self) -> ServerShutdowns:
        return ServerShutdowns(list(self._actors.values()))

    # -- both ----------------------------------------------------------------------------------

    async def renew(self, attempt: Attempt | Restore) -> None:
        """Extend the time for which the servers stay paused, and check that they still are.

        Raises:
            Refused: A server is in an unexpected phase, is paused for another save or restore, or
                has changed its state since saving it. The code is `hold_lost`.
        """
        phases = self._phases  # read now, because a step may finish while we wait
        # A lease lasts at least three renewal intervals, so one late renewal does no harm (H3).
        message = wire.Renew(
            fence=attempt.fence,
            label=attempt.label,
            timeout_s=attempt.lease_s / 3,
            lease_s=attempt.lease_s,
        )
        if self._tolerates_losses(attempt):
            reports = await self._renew_all(message)
        else:
            reports = await self._call_and_merge(attempt, lambda actor: actor.renew(message))
        attempt.waiting_for(merge.waited_for(reports))
        if problems := merge.hold_problems(reports, attempt.fence, phases):
            raise Refused("hold_lost", merge.join_names(problems))

    def _tolerates_losses(self, attempt: Attempt | Restore) -> bool:
        return isinstance(attempt, Pause)

    async def resume(self, attempt: Attempt | Restore) -> None:
        """Let the paused servers accept work again. After a restore, activate the loaded state."""
        message = wire.Release(**control_fields(attempt), activate=isinstance(attempt, Restore))
        if isinstance(attempt, Restore):
            await self._call_actors(
                lambda at: at.if_diverged(attempt.if_diverged), offers="if_diverged"
            )
            restored = self._restored_versions(attempt)
            self._versions = await self._weights.after_restore(attempt, restored)
            self._check_restored_version()
            await self._announce(attempt, paused=False)
        elif isinstance(attempt, Pause):
            await self._end_pause(attempt)
        await self._release(attempt, lambda actor: actor.resume_checkpoint(message))
        if self._weights.frozen:
            await self._confirm_unfrozen(attempt)
        if isinstance(attempt, Restore):
            self._waits_for_calls = attempt.drain == "calls"
            await self._remember_restored(attempt)
        elif not isinstance(attempt, Pause):
            await self._report_wait(attempt)

    async def _remember_restored(self, restore: Restore) -> None:
        newest = Recall(incarnation=restore.fence.incarnation)
        if restore.snapshot is not None:
            newest = evolve(newest, snapshot=restore.snapshot.id, files=restore.saved().files())
        unsettled = bool(restore.facts.get(self.name, {}).get("_recover"))
        await self._call_actors(
            lambda actor: actor.remember(newest, restored=True, unsettled=unsettled),
            offers="remember",
        )

    def _check_restored_version(self) -> None:
        self._versions.warn_if_unknown()

    async def _report_wait(self, attempt: Attempt) -> None:
        """Report how long the save made the average rollout wait, if all servers measured it."""
        results = await self._call_actors(lambda actor: actor.last_waits(), offers="last_waits")
        servers = [counts for result in results for counts in result]
        if servers and all(wire.WAITED_US in counts for counts in servers):
            waited_us = sum(counts[wire.WAITED_US] for counts in servers)
            runs = sum(counts.get(wire.LIVE_RUNS, 0) for counts in servers)
            attempt.report_wait(waited_us / 1e6 / max(runs, 1))

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        """Read from the snapshot's files where each rollout stopped, without any server.

        The key `_reports` holds the reports that the servers would return at a restore.

        Raises:
            SnapshotRejected: A server would refuse its part.
        """
        return _summarize_part(saved)

    # -- the coordinators -----------------------------------------------------------------------

    async def _call_and_merge(
        self,
        attempt: Attempt | Restore | None,
        call: Callable[[GymCoordinator], Coroutine[Any, Any, dict[str, Any]]],
    ) -> dict[str, Any]:
        """Call all coordinators and merge their results by server. A failure cancels the rest."""
        async with self._watching(attempt), _in_background(self._report_waiting(attempt)):
            results = await gather_or_cancel(
                {name: call(actor) for name, actor in self._actors.items()}
            )
        merged: dict[str, Any] = {}
        for result in results.values():
            if merged and (twice := placement.services(merged).keys() & placement.services(result)):
                detail = (
                    f"Two coordinators list the service {min(twice)!r}. Rename one of the "
                    "services, or give all its replicas to one coordinator."
                )
                raise Refused("duplicate_server", detail)
            merged |= result
        return merged

    @contextlib.asynccontextmanager
    async def _watching(self, attempt: Attempt | Restore | None) -> AsyncIterator[None]:
        """End a slow step of a save or a pause with `Unresponsive`, if a server or link is down."""
        if not isinstance(attempt, Attempt):
            yield
            return
        fence, timeout_s, found = attempt.fence, attempt.answer_timeout_s, list[Unresponsive]()

        async def watch() -> None:
            """Check the servers' health periodically, and interrupt the block if one is down."""
            while not found:
                await asyncio.sleep(min(CHECK_EVERY_S, timeout_s or math.inf))
                try:
                    await self._call_actors(
                        lambda actor: actor.check_members(fence, timeout_s), "check_members"
                    )
                except Unresponsive as problem:
                    found.append(problem)
                    step.reschedule(0.0)
                except Refused:
                    return  # The step itself reports a coordinator that is gone.

        try:
            async with asyncio.timeout(None) as step, _in_background(watch()):
                yield
        except TimeoutError:
            if not step.expired():
                raise
            raise found[0] from None

    async def _call_actors[T](
        self, call: Callable[[GymCoordinator], Coroutine[Any, Any, T]], offers: str = "take_over"
    ) -> list[T]:
        """Run `call` on all coordinators concurrently, and return the results.

        A coordinator that has no method with the name `offers` is skipped.
        """
        calls = {
            name: call(actor) for name, actor in self._actors.items() if hasattr(actor, offers)
        }
        return [*(await gather_or_cancel(calls)).values()]

    async def _report_waiting(self, attempt: Attempt | Restore | None) -> None:
        """Periodically tell `attempt` which servers the save or restore is still waiting for.

        Progress messages could otherwise name only this participant, which may have hundreds.
        """
        with contextlib.suppress(Refused):  # the step itself reports the error
            while attempt is not None:
                await asyncio.sleep(REPORT_EVERY_S)
                calls = {name: actor.unanswered() for name, actor in self._actors.items()}
                if silent := [
                    name for names in (await gather_or_cancel(calls)).values() for name in names
                ]:
                    attempt.waiting_for(silent)

    async def _release(
        self,
        attempt: Attempt | Restore,
        call: Callable[[GymCoordinator], Coroutine[Any, Any, tuple[Timing, ...]]],
    ) -> None:
        """Have every coordinator release its servers, then raise `NotReleased` if any failed."""
        self._saving = None

        async def release_through(actor: GymCoordinator) -> None:
            """Resume one coordinator's servers, and record its slowest calls in the trace."""
            for slow in await call(actor):
                attempt.called(**asdict(slow))

        async with _in_background(self._report_waiting(attempt)):
            failed = await gather_refusals(
                {name: release_through(actor) for name, actor in self._actors.items()}
            )
        if failed:
            silent = (
                error.names if isinstance(error, NotReleased) else frozenset({name})
                for name, error in failed.items()
            )
            detail = "; ".join(error.detail for error in failed.values())
            raise NotReleased(frozenset[str]().union(*silent), detail)


@contextlib.asynccontextmanager
async def _in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run `work` in the background, and cancel it when the block ends."""
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


@contextlib.contextmanager
def _refusing_foreign_files() -> Iterator[None]:
    """Raise `Refused` if the block finds that a server reported files outside its folder.

    The block signals that by raising ValueError.
    """
    try:
        yield
    except ValueError as error:
        detail = f"A server reported files outside its own part of the snapshot: {error}"
        raise Refused(wire.BAD_ANSWER, detail) from error


def _generations(attempt: Attempt) -> str:
    """Return what happens to the generations in flight. A save never interrupts them."""
    return attempt.generations if isinstance(attempt, Pause) else "finish"


def control_fields(attempt: Attempt | Restore) -> dict[str, Any]:
    """Return the fields that every control message of this save, pause or restore carries.

    The timeout is slightly shorter than the time that `attempt` has left. A server that times out
    can then still report which server or rollout it was waiting for.
    """
    left_s = attempt.remaining_s()
    return {
        "fence": attempt.fence,
        "label": attempt.label,
        "timeout_s": left_s - min(1.0, left_s / 10),
    }


# -- reading a snapshot without servers ------------------------------------------------------------


def _summarize_part(saved: SavedPart) -> Mapping[str, Any]:
    """Summarize what the Gym servers saved in a snapshot, without contacting them.

    The result has "rollouts" (server, run, last model call and row count of each unfinished one),
    "finished" (the server of each result) and "sessions" (a count). Raises `SnapshotRejected` for
    files that their server would refuse.
    """
    from quiesce.participants.gym.saved.reports import read_reports  # A job does not need it.

    reports = read_reports(saved)
    rows = merge.rows(reports, {})
    rollouts = {
        name: {
            "server": place["server"],
            "run": place["attempt_index"],
            "last_call": place["last_call"],
            "rows": len(rows.get(name, ())),
        }
        for name, place in merge.saved_continuations(reports, {}).items()
    }
    return {
        "rollouts": rollouts,
        "finished": {
            name: result["server"] for name, result in merge.finished(reports, {}).items()
        },
        "sessions": sum(len(report.revisions) for report in reports.values()),
        "_reports": reports,
        "_needs": {CAPTURE_ROW: {row: name for name in rollouts for row in rows.get(name, ())}},
    }
