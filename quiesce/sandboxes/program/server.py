"""The program server, which runs command-line agents and can save and resume them."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import math
import os
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

import httpx
from attrs import evolve, field, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.tables.hold import CLOSING
from quiesce.models.trained_models import ModelNames, TrainedModels
from quiesce.participants.gym.protocol import placement, recovery, wire
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.ends import (
    AGENT_ERROR,
    CRASH,
    MODEL_SERVER,
    SANDBOX,
    TASK_ERROR,
    Outage,
    RunError,
    RunFailed,
)
from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.participants.gym.protocol.wire import ResumeMethod
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun
from quiesce.participants.gym.saved.chunked_records import Read
from quiesce.sandboxes.backends.failures import (
    DEATHS,
    HostUnusable,
    RegistryUnavailable,
    SandboxCrashed,
    UnusableImage,
    start_sandbox,
    stop_sandbox,
)
from quiesce.sandboxes.backends.port import (
    DEADLINE_SAVES,
    START_RETRY_PAUSES_S,
    Exit,
    Launch,
    Program,
    Sandbox,
    SandboxError,
    State,
    StateRejected,
    command_env,
    sandbox_of,
    saves_processes,
)
from quiesce.sandboxes.backends.save_point_log import PackReader
from quiesce.sandboxes.backends.state_gc import StateCollector
from quiesce.sandboxes.program import saved
from quiesce.sandboxes.program.attempt import ProgramAttempt
from quiesce.sandboxes.program.budget import Limit, Limits, OwnLimits
from quiesce.sandboxes.program.command_line import (
    Command,
    CommandLine,
    CommandPatterns,
    arguments_of,
)
from quiesce.sandboxes.program.forks import SavePointArchive
from quiesce.sandboxes.program.gateway import SandboxGateway
from quiesce.sandboxes.program.probe import CrashProbe
from quiesce.sandboxes.program.run_log import RunLog, read_logged_program
from quiesce.sandboxes.program.runs import ProgramRun, log
from quiesce.sandboxes.program.saver import ProgramContext
from quiesce.servers.hold.routes import Route
from quiesce.servers.http.asgi import LOOPBACK, address_of, log_raised
from quiesce.servers.http.limits import LISTS_BYTES, STATE_BYTES
from quiesce.servers.http.listening import serving
from quiesce.servers.runs import outages
from quiesce.servers.runs.resume import plan_for
from quiesce.servers.runs.rollout_states import GATE
from quiesce.servers.runs.server import RunServer, RunSettings
from quiesce.storage.disk.contents import Contents
from quiesce.storage.disk.paths import resolve_user_path
from quiesce.storage.folder.location import root_path
from quiesce.storage.journal.credentials import add_known_keys
from quiesce.storage.journal.journal import Journal, ReplayMismatch, other_models
from quiesce.storage.journal.recorder import RECORDERS
from quiesce.storage.journal.resume import ResumePlan
from quiesce.storage.journal.values import decode_task
from quiesce.util.daemons import to_daemon
from quiesce.util.parsing import check_choice
from quiesce.util.shielding import shield

SHOWN_CHARS = 500  # characters of a program's output that an error or a result shows
STILL_RUNNING = Exit(124, "")  # for a program that runs on after a limit; `timeout`'s exit code
CHECK_LIMITS_S = 0.5
SAVING_MEMORY = "the sandboxes' memory is being saved"  # a blocker that is not a rollout
MAX_SANDBOX_DEATHS = 3


class _DivergedAfterResume(Exception):
    """A restored program has passed its save point, but cannot continue as it would have."""


class _StartFailed(ReplayMismatch):
    """A sandbox did not start from a save point, for a reason that may be temporary."""


class _NoTurn(Exception):
    """A program ended without a turn. It is misconfigured, so this is not treated as an outage."""


@frozen
class Finished:
    """A program that has ended, as the reward function gets it. Its sandbox still exists.

    Attributes:
        task: The rollout's task.
        code: The program's exit code.
        output: The last MiB of its output.
        limit: The server's limit that ended it, such as "max_turns", or None.
    """

    task: Mapping[str, Any]
    code: int
    output: str
    _program: Program = field(repr=False)
    limit: Limit | None = None
    _name: str = field(default="", repr=False)  # of its sandbox
    _env: Mapping[str, str] = field(factory=dict, repr=False, alias="_env")  # of its commands

    async def run(self, command: Command) -> Exit:
        """Run a command in the workspace, such as the tests.

        Args:
            command: A list of arguments, or a string to run with `sh -c`.

        Returns:
            The command's exit code and output.
        """
        words = ["sh", "-c", command] if isinstance(command, str) else arguments_of(command)
        return await self._program.run(words)


class SandboxReward(ABC):
    """A built-in reward function, which needs more of the sandbox than `Finished.run` offers."""

    async def __call__(self, finished: Finished) -> dict[str, Any]:
        return await self.score(finished, finished._name, finished._env)

    @abstractmethod
    async def score(self, finished: Finished, name: str, env: Mapping[str, str]) -> dict[str, Any]:
        """Return the result, given the sandbox's name and the variables of its commands."""

    def after_crash(self, _task: Mapping[str, Any], _why: str, /) -> dict[str, Any] | None:
        """Return the result of a rollout whose tests destroy its sandbox, or None if it fails."""
        return None


@frozen(kw_only=True, repr=False)
class ProgramSettings(RunSettings):
    """The arguments of `ProgramServer`."""

    command: Command
    sandbox: Sandbox
    reward: Callable[[Finished], Any] | None = None
    env: Mapping[str, Any] | None = None
    files: Mapping[str, str] | None = None
    resume: ResumeMethod | Sequence[ResumeMethod] = ("replay", "handoff")
    max_turns: int | None = None
    max_tokens: int | None = None
    max_active_s: float | Callable[[Mapping[str, Any]], float | None] | None = None
    trained_models: ModelNames = None
    keep_save_points: Path | str | None = None
    random_names: str | Sequence[str] = ()
    helper_commands: str | Sequence[str] = ()
    door_host: str = LOOPBACK
    door_port: int = 0
    scratch: Path | str | None = None

    @property
    def resume_methods(self) -> tuple[ResumeMethod, ...]:
        """The methods by which programs resume in `sandbox`. Raises ValueError."""
        return _resume_methods(self.resume, self.sandbox)


class ProgramServerCore(RunServer[ProgramRun]):
    """Runs, saves and resumes programs in sandboxes. `ProgramServer` is its public front."""

    def __init__(self, settings: ProgramSettings) -> None:
        self._resume_methods_of = partial(_resume_methods, settings.resume)
        self._resume_methods = settings.resume_methods
        _check_arguments(settings.sandbox, settings.reward, settings.door_host)
        super().__init__(settings)
        self._command_line = CommandLine.of(
            settings.command, settings.env or {}, settings.files or {}
        )
        add_known_keys({name: str(value) for name, value in (settings.env or {}).items()}, ())
        self._sandbox = settings.sandbox
        self._reward = settings.reward
        self._log = settings.log
        self.counts = Counter[str]()
        folder = (
            None if settings.scratch is None else Path(settings.scratch).expanduser().absolute()
        )
        if folder is not None:
            folder.mkdir(parents=True, exist_ok=True)
        self._new_contents = partial(Contents, folder)
        self._packs = PackReader(self._new_contents)
        self._part = self._programs = saved.ProgramPart(self._rollouts)
        service = placement.service_of(settings.name)
        self._state_collector = StateCollector(
            settings.sandbox,
            root_path(settings.root),
            service,
            folder,
            self._states,
            row_log=settings.log,
        )
        archive = None
        if settings.keep_save_points is not None:
            archive = SavePointArchive(
                resolve_user_path(settings.keep_save_points), self._new_contents
            )
        self._context = ProgramContext(
            settings.sandbox,
            self.gate,
            self._router,
            self.counts,
            self._note_state,
            self._resume_methods,
            Limits(settings.max_turns, settings.max_tokens, settings.max_active_s),
            CommandPatterns.of(settings.random_names, settings.helper_commands),
            archive,
            TrainedModels.of(settings.trained_models),
        )
        self._gateway = SandboxGateway(self._router)
        self._gateway_address = (settings.door_port, settings.door_host)
        self._gateway_url, self._listening = "", contextlib.AsyncExitStack()
        self._busy = set[asyncio.Task[Any]]()  # tasks that own a sandbox
        self.app.routes[f"{wire.CHECKPOINT}/status"] = Route(wire.Control, self._status)
        precopy = Route(wire.Precopy, self._precopy, LISTS_BYTES)
        self.app.routes[f"{wire.CHECKPOINT}/precopy"] = precopy
        self.app.routes[recovery.LOGGED] = Route(recovery.Logged, self._receive_pack, STATE_BYTES)
        self._due_for: Fence | None = None  # the last save for which save points were requested
        self._unsaved: list[ProgramAttempt] = []  # due, because this hold had no precopy
        self._late_saves: list[asyncio.Task[Any]] = []
        self._warned = set[str]()
        self._warn_of_arguments()

    def _warn_of_arguments(self) -> None:
        """Warn about arguments that have no effect, and about limits that a restore resets."""
        context, own = self._context, OwnLimits.of(self._command_line, {})
        if unused := sorted(self._router.services.keys() - {self._router.policy}):
            self._warn(f"servers {unused} are ignored: a program reaches only the policy server")
        patterns = context.patterns.random_names or context.patterns.helper_commands
        if patterns and "replay" not in self._resume_methods:
            self._warn('random_names and helper_commands do nothing unless resume has "replay"')
        if "handoff" in self._resume_methods and own.turns < (context.limits.max_turns or math.inf):
            self._warn(
                f"a handoff resets the program's own limit of {own.turns} turns, so a rollout that "
                "then exceeds it starts over. Set max_turns instead"
            )
        if own.timeout_s < math.inf:
            self._warn(
                "`timeout` runs during pauses and begins again after a restore, so a restored "
                "rollout that exceeds it starts over. Set max_active_s instead"
            )

    def _warn(self, message: str) -> None:
        """Log each message once."""
        if message not in self._warned:
            self._warned.add(message)
            log.warning("%s: %s", self.name, message)

    async def aclose(self) -> None:
        """Stop every program and remove its sandbox."""
        for run in self._runs():
            run.cancel(wire.STALE_ATTEMPT, "its server was stopped")
        while self._busy:
            await asyncio.wait(self._busy)
        await self._listening.aclose()
        await self._state_collector.aclose()
        await super().aclose()

    async def _status(self, _: wire.Control) -> wire.Report:
        """Report the pause state, the counters and the turns that a restore would repeat."""
        unsaved = sum(run.unsaved_turns for run in self._running())
        return evolve(self.gate.status(), counts={**self.counts, "unsaved_turns": unsaved})

    # -- one run -------------------------------------------------------------------------------

    async def run(self, request: wire.RunRequest) -> wire.RunReply:
        """Run one rollout to its end, and return its reply.

        The run continues if the caller disconnects. A repeated request waits for the same run.

        Raises:
            Refused: The code is `stale_attempt`, `no_continuation`, `not_forkable`, or the reason
                why the rollout has to start over.
        """
        if request.past is not None and request.expect in ("fresh", "recovery"):
            # It is loaded first, because a snapshot must never find a fork without its files.
            start = await to_daemon(self._load_fork, request)
            request = evolve(request, past={**request.past, "start": start})
        return await super().run(request)

    def _load_fork(self, request: wire.RunRequest) -> SavedRun | str:
        """Return the state in which a fork begins, or the reason why there is none."""
        journal = plan_for(request, None).journal
        if self._context.archive is None or journal is None:
            return "Its server retains no save points. Set forkable=True or keep_save_points."
        try:
            point = self._context.archive.read(journal)
        except (OSError, ValueError) as error:
            return str(error)
        return saved.SavedProgram(request.rollout_id, request.run, 0, "", Journal(journal), point)

    def _new_run(
        self, request: wire.RunRequest, plan: ResumePlan, saved: SavedRun | None
    ) -> ProgramRun:
        """Create a run that continues `saved`, or begins afresh if that is None."""
        recorder = RECORDERS["program"]
        if plan.is_fork and request.past is not None:
            if isinstance(start := request.past["start"], str):
                raise Refused(NOT_FORKABLE, f"Cannot start the fork {request.rollout_id}. {start}")
            saved, plan = start, evolve(plan, sessions="trust")  # a program has no tool sessions
        if request.go_back:
            instead = "One that diverges tries the next method in resume, and then starts over."
            self._warn(f"{recorder.explain('go_back')} {instead}")
        run_log = None if self._log is None else RunLog(self._log, request)
        holds = self._holds_of(request)
        return ProgramRun(request, plan, saved, self._rollouts.mark_dirty, holds, run_log=run_log)

    async def _receive_pack(self, message: recovery.Logged) -> wire.Report:
        """Store files from the job's log, for the recovery whose request follows."""
        try:
            await self._packs.add(json.loads(message.lines))
        except ValueError as problem:
            raise Refused(wire.BAD_REQUEST, f"Logged files are invalid: {problem}") from None
        return self.gate.status()

    def _read_logged(self, request: wire.RunRequest, records: list[Any]) -> SavedRun | None:
        return read_logged_program(request.rollout_id, records, self._packs)

    async def _play(self, run: ProgramRun) -> tuple[Any, RunError | None]:
        """Start or resume the program, and return its result and its error message."""
        assert run.work is not None
        self._track(run.work)
        try:
            return await self._run_or_restore(run), None
        except asyncio.CancelledError:
            return None, RunError(AGENT_ERROR, "CancelledError")
        except _NoTurn as error:
            return None, RunError(AGENT_ERROR, str(error))
        except SandboxCrashed as error:
            # A Harbor task's verifier gives a reward even then, so that breaking it gains nothing.
            if run.exit and isinstance(self._reward, SandboxReward):
                scored = self._reward.after_crash(decode_task(run.task), str(error))
                if scored is not None:
                    return scored, None
            return None, RunError(CRASH, str(error))
        except UnusableImage as error:
            return None, RunError(TASK_ERROR, str(error))
        except SandboxError as error:
            if isinstance(error, HostUnusable):
                await run.suspend(wire.NEEDS_REPAIR, str(error))
            return None, RunError.of_outage(SANDBOX, str(error))
        except GeneratorExit:  # The collector may be closing this coroutine.
            raise
        except BaseException as error:  # noqa: BLE001  sandbox and reward are user code
            if not isinstance(error, Outage | RunFailed):
                log_raised(log, f"the sandbox or the reward of {run.rollout_id}", error)
            return None, outages.error_of(error)

    async def _run_or_restore(self, run: ProgramRun) -> Any:
        """Return the program's result. If its sandbox dies, find out whose act that was."""
        try:
            if run.saved.point is None:
                return await self._run_once(run, None)
            return await self._resume(run)
        except DEATHS as death:
            run.clock.stop()
            turns = len(run.journal.committed())
            can_resume = run.saved.point is not None and run.sandbox_deaths < MAX_SANDBOX_DEATHS
            # A recovery that loses no turn runs the same command again, so it needs no probe.
            loses_turns = run.unsaved_turns or not can_resume
            if turns and (
                turns == run.died_at_turn or (loses_turns and await self._dies_again(run))
            ):
                raise SandboxCrashed(death) from None
            if can_resume:
                self.counts["sandbox_deaths"] += 1
                await run.suspend_for_new_sandbox(str(death))
            raise

    async def _dies_again(self, run: ProgramRun) -> bool:
        """Return whether the run's replies make the program destroy a new sandbox too."""
        log.warning(
            "The sandbox of %s died. Repeating its commands to find out why.", run.rollout_id
        )
        contents = self._new_contents()
        context = self._context_of(run.task)
        probe = CrashProbe(run, context, contents, OwnLimits.of(self._command_line, run.task))
        try:
            async with self._gateway.opened(probe) as key:
                launch = self._command_line.launch(
                    probe.name, run.task, f"{self._gateway_url}/{key}"
                )
                program = await self._start_program(probe, launch, contents)
                with contextlib.suppress(ReplayMismatch, TimeoutError):
                    await asyncio.wait_for(_wait_for_exit(probe, program), probe.timeout_s)
            if ended := run.exit:  # The tests may have run the agent's code.
                env = command_env(launch)
                task = decode_task(run.task)
                await self._result(
                    Finished(task, ended.code, ended.output, program, None, probe.name, env)
                )
        except DEATHS:
            return True
        except Exception as error:  # noqa: BLE001  this must not prevent the recovery
            log.warning("Could not repeat the commands of %s: %r", run.rollout_id, error)
        finally:
            await self._stop(context.sandbox, probe.name)
        return False

    async def _resume(self, run: ProgramRun) -> Any:
        """Try each resume method on each save point, newest first. If all fail, start over.

        Each attempt gets a new sandbox, so that their files never mix.
        """
        newest = run.saved.point
        assert newest is not None
        methods = self._context_of(run.task).resume
        why = (
            f"its save point supports the resume methods {list(newest.ways)}, but the server has "
            f"resume={list(methods)}"
        )
        usable = [p for p in newest.with_fallbacks() if any(method in p.ways for method in methods)]
        try:
            for point in usable:
                if point is not newest:
                    await self._fall_back(run, point, why)
                for method in (method for method in methods if method in point.ways):
                    try:
                        return await self._run_from_save_point(run, method)
                    except ReplayMismatch as mismatch:
                        why = f"{method}: {mismatch}"
                        self.counts[wire.REPLAY_MISMATCH] += 1
                        log.warning(
                            "%s: %s while resuming by %s", run.rollout_id, wire.REPLAY_MISMATCH, why
                        )
        except _DivergedAfterResume as problem:
            why = str(problem)
        if run.plan.is_fork:
            run.cancel(NOT_FORKABLE, f"The fork cannot continue from its save point: {why}")
            return None
        self.counts["started_over"] += 1
        log.warning("%s starts over: %s", run.rollout_id, why)
        run.cancel(wire.REPLAY_MISMATCH, why)
        return None

    async def _fall_back(self, run: ProgramRun, point: saved.SavePoint, why: str) -> None:
        """Move the run back to an earlier save point, and log `why`."""
        # No save point may change while the server is held (H9).
        await self.gate.until(lambda: not self.gate.drained)
        turns = len(run.saved.journal.committed())
        run.fall_back(point)
        self.counts["fell_back"] += 1
        retained_turns = len(run.saved.journal.committed())
        log.warning(
            "%s goes back from turn %d to turn %d: %s", run.rollout_id, turns, retained_turns, why
        )

    async def _run_from_save_point(self, run: ProgramRun, method: ResumeMethod) -> Any:
        """Resume the program. A failed start is retried, because saved work is at stake."""
        for pause_s in START_RETRY_PAUSES_S:
            try:
                return await self._run_once(run, method)
            except (_StartFailed, HostUnusable) as error:
                log.warning("%s: the sandbox did not start (%s). Retrying.", run.rollout_id, error)
                await asyncio.sleep(pause_s)
        return await self._run_once(run, method)

    async def _run_once(self, run: ProgramRun, method: ResumeMethod | None) -> Any:
        """Start the program once and return its result. Raises ReplayMismatch if it diverges."""
        point, own = run.saved.point, OwnLimits.of(self._command_line, run.task)
        contents = point.contents if point else self._new_contents()
        context = self._context_of(run.task)
        attempt = self._new_attempt(run, method, context, contents, own)
        if method == "handoff" and self._context.limits.max_turns is None:
            self._warn(
                "a handoff resets any limit that the program keeps on its turns or cost. If it has "
                'one, set max_turns or max_tokens instead, or resume="replay"'
            )
        self._gateway_url = self._gateway_url or await self._listening.enter_async_context(
            serving(self._gateway, *self._gateway_address)
        )
        try:
            async with self._gateway.opened(attempt) as key:
                launch = self._command_line.launch(
                    attempt.name, run.task, f"{self._gateway_url}/{key}"
                )
                program = await self._start_program(attempt, launch, contents)
                ended = await _wait_for_exit(attempt, program)
            # The gateway has closed for this program, so calls left open now count as lost.
            if await attempt.lost_calls.accept_hang_ups():
                run.journal.note_resumption(wire.SERVER_ERROR)
            _check_end(attempt, ended)
            limit = _ending_limit(attempt, ended)
            if limit is not None:
                self.counts[f"ended_by_{limit}"] += 1
            run.exit = ended
            env = command_env(launch)
            task = decode_task(run.task)
            return await self._result(
                Finished(task, ended.code, ended.output, program, limit, attempt.name, env)
            )
        except ReplayMismatch as mismatch:
            if attempt.live.is_set():  # its journal has advanced, so no other way can be tried
                raise _DivergedAfterResume(
                    f"after it was resumed by {method}, {mismatch}"
                ) from None
            raise
        finally:
            await self._stop(context.sandbox, attempt.name)

    def _context_of(self, task: Mapping[str, Any]) -> ProgramContext:
        """Return the server's context, with this task's sandbox and its ways to resume."""
        if (sandbox := sandbox_of(self._sandbox, task)) is self._sandbox:
            return self._context
        return evolve(self._context, sandbox=sandbox, resume=self._resume_methods_of(sandbox))

    def _new_attempt(self, *arguments: Any) -> ProgramAttempt:
        """Create the object for one start of the program. The replay check overrides this."""
        return ProgramAttempt(*arguments)

    async def _start_program(
        self, attempt: ProgramAttempt, launch: Launch, contents: Contents
    ) -> Program:
        """Start the program in its sandbox, with the saved files in `contents` if it is resumed.

        Raises SandboxError if a fresh start fails, and ReplayMismatch if a start from saved files
        does.
        """
        state = attempt.first_state
        sandbox = sandbox_of(self._sandbox, launch.task)
        try:
            program = await start_sandbox(sandbox, launch, state, contents)
        except (UnusableImage, HostUnusable, RegistryUnavailable):
            raise
        except (SandboxError, OSError) as error:
            if state is None:
                raise SandboxError(error) from None  # Even a death is not the program's act yet.
            kind = ReplayMismatch if isinstance(error, StateRejected) else _StartFailed
            raise kind(str(error)) from None
        attempt.started(program)
        if not program.records_commands and self._resume_methods == ("replay",):
            self._warn(
                'the sandbox records no commands, so with resume="replay" every restored rollout '
                'starts over. Add "handoff"'
            )
        return program

    async def _stop(self, sandbox: Sandbox, name: str) -> None:
        """Stop a sandbox, and finish doing so even if the run is cancelled meanwhile."""
        await shield(self._track(asyncio.create_task(stop_sandbox(sandbox, name))))

    def _track(self, task: asyncio.Task[Any]) -> asyncio.Task[Any]:
        """Make `aclose` wait for this task, and return the task."""
        self._busy.add(task)
        task.add_done_callback(self._busy.discard)
        return task

    async def _result(self, finished: Finished) -> Any:
        """Call the reward function, if there is one, and return the rollout's result."""
        limit = {} if finished.limit is None else {"limit": finished.limit}
        if self._reward is None:
            return {"code": finished.code, "output": finished.output[-SHOWN_CHARS:], **limit}
        if inspect.iscoroutinefunction(self._reward):
            result = self._reward(finished)
        else:
            result = await to_daemon(self._reward, finished)
        result = await result if inspect.isawaitable(result) else result
        if isinstance(result, Mapping):
            return {**limit, **result}
        reward = float(result) if isinstance(result, bool) else result
        return {"reward": reward, "code": finished.code, **limit}

    # -- Part ----------------------------------------------------------------------------------

    async def _precopy(self, message: wire.Precopy) -> wire.Report:
        await self._save_due_memory(message)
        return await self.gate.precopy(message)

    async def sync_log(self, message: recovery.SyncLog) -> wire.Report:
        if not self.gate.has_private_root:  # It would not see which states snapshots still name.
            self._state_collector.sweep_soon(message.states)
        await self._save_due_memory(message)
        for run in self._runs():
            await cast("ProgramRun", run).until_logged()
        return await super().sync_log(message)

    async def _save_due_memory(self, message: wire.Control) -> None:
        """Before a save, save the memory of the programs that wait for the model."""
        if attempts := self._attempts_due(message.fence):
            tasks = self._save_memory(attempts, os.cpu_count() or 1)
            await asyncio.wait(tasks, timeout=message.timeout_s / 2)

    def _save_memory(self, attempts: list[ProgramAttempt], count: int) -> list[asyncio.Task[Any]]:
        """Start `count` tasks that take these programs' save points."""
        waiting = iter(attempts)

        async def save_in_turn() -> None:
            for attempt in waiting:
                attempt.saver.request_save_point()
                await attempt.run.until_copied()
            self.gate.wake_drain()

        return [self._track(asyncio.create_task(save_in_turn())) for _ in range(count)]

    def freeze(self) -> None:
        """In a save with a deadline, finish the save points that are due or under way."""
        attempts, self._unsaved, gate = self._unsaved, [], self.gate
        is_save = gate.phase == CLOSING and gate.fence and not gate.is_held_by(pause_id(gate.fence))
        if attempts and is_save and gate.skips_stragglers:
            self._late_saves = self._save_memory(attempts, DEADLINE_SAVES)

    def _end_late_saves(self) -> None:
        """Stop starting save points and waiting for them. Those in flight continue."""
        while self._late_saves:
            self._late_saves.pop().cancel()

    def _attempts_due(self, fence: Fence | None) -> list[ProgramAttempt]:
        """Return the programs whose memory this save needs, the first time that it asks."""
        is_new, self._due_for = fence != self._due_for, fence
        return self._gateway.live_attempts() if is_new and saves_processes(self._sandbox) else []

    def begin(self) -> None:
        """At the start of a pause, delete unused sandbox states and mark due save points."""
        if self._log is None:  # Otherwise only the trainer knows which states the log names.
            self._state_collector.sweep_soon()
        self._end_late_saves()
        copying = [it for it in self._gateway.live_attempts() if it.run.is_copying]
        self._unsaved = self._attempts_due(self.gate.fence) or copying
        for attempt in self._unsaved:
            attempt.saver.is_due = True

    def blockers(self) -> list[str]:
        """Return the rollouts with a model call in flight.

        A save waits for these calls, so that their replies are saved too. One with a deadline
        also waits for the save points that it has started.
        """
        if not all(task.done() for task in self._late_saves):
            return [SAVING_MEMORY]
        if self.gate.holds_replies:
            return []
        return sorted(
            run.rollout_id
            for run in self._running()
            if any(place != GATE for place in run.in_flight.values())
        )

    def waits_for(self, blocker: str) -> str:
        """Say that this rollout is waiting for the policy server."""
        if blocker == SAVING_MEMORY:
            return blocker
        return f"{self._router.policy} has not answered {blocker}"

    def give_up(self) -> None:
        """Stop making the save wait for model calls, and hold back their replies instead."""
        self._end_late_saves()
        super().give_up()

    def check(self, read: Read) -> tuple[dict[str, SavedRun | RetainedResult], wire.Report]:
        """Read and validate this server's snapshot files, and return rollouts and a report."""
        return saved.read_and_check(read, self._new_contents)

    def activate(self, incarnation: int) -> None:
        """Replace the live rollouts with the restored ones, and track their sandbox states."""
        super().activate(incarnation)
        for state in self._states():
            with contextlib.suppress(OSError, SandboxError):  # the state's creator has a note too
                self._note_state(state, made_here=False)

    def _note_state(self, state: State, *, made_here: bool = True) -> None:
        """Have an external state deleted once no snapshot needs it, unless forks may need it."""
        if self._context.archive is None:
            self._state_collector.note(state, made_here=made_here)

    def _running(self) -> list[ProgramRun]:
        """Return the runs that have not ended yet."""
        return [run for run in self._runs() if isinstance(run, ProgramRun) and not run.over]

    def _states(self) -> Iterator[State]:
        """Yield the sandbox states that may still go into a snapshot."""
        yield from (run.newest for run in self._running() if run.newest is not None)
        to_save = [
            run.suspended_state or run.state_to_save()
            for run in self._runs()
            if run.suspended_state or not run.over
        ]
        waiting = (*self._staged.values(), *self._recovery_cache.by_rollout.values())
        states = (*to_save, *self._rollouts.entries.values(), *waiting)
        points = [
            state.point for state in states if isinstance(state, saved.SavedProgram) and state.point
        ]
        for newest in (*self._programs.points.entries.values(), *points):
            yield from (point.state for point in newest.with_fallbacks())


class ProgramServer(ProgramServerCore):
    """An agent server that runs a command-line agent in a sandbox (docs/reference/programs.md).

    Its attribute `app` is the ASGI app to pass to `serve`. In `command`, `env` and `files`,
    `{name}` stands for that field of the task, and `{url}` for the URL at which the program reaches
    its model.

    The limits `max_turns`, `max_tokens` and `max_active_s` count across restores. A rollout that
    reaches one is ended and gets its reward.

    Args:
        name: The server's name in the trainer's list.
        command: The program and its arguments.
        servers: As for `AgentServer`.
        root: The snapshot root.
        token: The bearer token of the control routes.
        sandbox: Where the program runs.
        reward: A function of `Finished`, async or not, that returns a number or the complete result
            as a dict.
        env: Environment variables. OPENAI_BASE_URL and ANTHROPIC_BASE_URL are already set.
        files: Text to write before the start, by path relative to the home folder.
        resume: The methods by which a restored program may continue, in order of preference. If
            none works, it starts over. A sandbox that saves processes always uses "memory".
        max_turns: The most model calls of a rollout.
        max_tokens: The most generated tokens of a rollout.
        max_active_s: The most seconds of a rollout, not counting pauses, or a function of the task
            that returns them.
        trained_models: As for `PolicyServer`. Only their calls use up turns and tokens.
        keep_save_points: A folder in which to retain every save point, so that rollouts can be
            forked. Replicas must share it.
        random_names: Regular expressions for the parts of the program's shell commands that differ
            at each start.
        helper_commands: Regular expressions for the program's own commands that a replay must run
            again.
        run_token: As for `AgentServer`.
        policy: As for `AgentServer`.
        door_host: The host of the gateway through which sandboxes reach this server.
        door_port: The gateway's port. 0 picks a free one.
        scratch: A folder for saved files that are not in a snapshot yet.
        inner: As for `AgentServer`.
    """

    def __init__(
        self,
        name: str,
        command: Command,
        servers: Mapping[str, str],
        root: Path | str,
        token: str | None,
        *,
        sandbox: Sandbox,
        reward: Callable[[Finished], Any] | None = None,
        env: Mapping[str, Any] | None = None,
        files: Mapping[str, str] | None = None,
        resume: ResumeMethod | Sequence[ResumeMethod] = ("replay", "handoff"),
        max_turns: int | None = None,
        max_tokens: int | None = None,
        max_active_s: float | Callable[[Mapping[str, Any]], float | None] | None = None,
        trained_models: ModelNames = None,
        keep_save_points: Path | str | None = None,
        random_names: str | Sequence[str] = (),
        helper_commands: str | Sequence[str] = (),
        run_token: str | None = None,
        policy: str = "policy",
        door_host: str = LOOPBACK,
        door_port: int = 0,
        scratch: Path | str | None = None,
        inner: httpx.AsyncBaseTransport | Mapping[str, httpx.AsyncBaseTransport] | None = None,
    ) -> None:
        settings = ProgramSettings(
            name=name,
            command=command,
            servers=servers,
            root=root,
            token=token,
            sandbox=sandbox,
            reward=reward,
            env=env,
            files=files,
            resume=resume,
            max_turns=max_turns,
            max_tokens=max_tokens,
            max_active_s=max_active_s,
            trained_models=trained_models,
            keep_save_points=keep_save_points,
            random_names=random_names,
            helper_commands=helper_commands,
            run_token=run_token,
            policy=policy,
            door_host=door_host,
            door_port=door_port,
            scratch=scratch,
            inner=inner,
        )
        super().__init__(settings)


async def _wait_for_exit(attempt: ProgramAttempt, program: Program) -> Exit:
    """Wait until the program ends, or until its grace period after a limit is over.

    Raises ReplayMismatch or SandboxError.
    """
    waiting = asyncio.ensure_future(program.wait())
    either: list[asyncio.Future[Any]] = [waiting, attempt.mismatch]
    timeout_s = CHECK_LIMITS_S if attempt.budget.is_limited else None
    try:
        while not attempt.mismatch.done():
            if waiting.done():
                return waiting.result()
            if attempt.budget.is_overdue(runs_commands=bool(attempt.saver.commands)):
                return STILL_RUNNING
            await asyncio.wait(either, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
    raise ReplayMismatch(attempt.mismatch.result())


def _ending_limit(attempt: ProgramAttempt, ended: Exit) -> Limit | None:
    """Return the limit that ended the program, if any.

    A non-zero exit with no turns left counts as `max_turns`. The program may enforce the same turn
    limit itself, and then exits before this server has to refuse a call.
    """
    stopped_itself = ended.code != 0 and not attempt.budget.has_turns_left
    return attempt.budget.reached or ("max_turns" if stopped_itself else None)


def _check_end(attempt: ProgramAttempt, ended: Exit) -> None:
    """Raise ReplayMismatch, Outage or _NoTurn if the program's end must not get a reward."""
    if not attempt.live.is_set():
        raise ReplayMismatch(
            f"the program ended with code {ended.code} before it reached its save point"
        )
    attempt.check_own_limits(ended.code)
    if outage := attempt.lost_calls.outage:  # a lost call was not repeated
        raise Outage(MODEL_SERVER, outage)
    journal = attempt.run.journal
    error = None if journal.committed() else outages.last_refusal(journal.record())
    obstacle = outages.model_obstacle(journal.record(), {})
    if obstacle is not None and obstacle.error.kind != MODEL_SERVER:  # `lost_calls` has those.
        error = obstacle.error
    if error is not None:
        raise RunFailed(error.kind, error.message)
    if attempt.run.journal.forks:  # its only reply may have been supplied
        return
    if not (attempt.run.journal.committed() or other_models(attempt.run.journal.record())):
        attempt.warn_of_bypass("it ended without receiving a model reply through quiesce")
        raise _NoTurn(
            f"the program ended with code {ended.code} before its first turn. Does it use the URL "
            f"in OPENAI_BASE_URL or ANTHROPIC_BASE_URL? It printed: {ended.output[-SHOWN_CHARS:]!r}"
        )


def _resume_methods(
    resume: ResumeMethod | Sequence[ResumeMethod], sandbox: Sandbox
) -> tuple[ResumeMethod, ...]:
    """Return the methods by which programs resume in this sandbox, or raise ValueError."""
    methods = (resume,) if isinstance(resume, str) else tuple(resume)
    for method in methods:
        check_choice("resume", method, ResumeMethod)
    if methods and saves_processes(sandbox):
        return ("memory",)
    if "memory" in methods:
        raise ValueError('resume="memory" needs a sandbox that saves processes: use GvisorSandbox')
    return methods


def _check_arguments(sandbox: Sandbox, reward: object, door_host: str) -> None:
    """Raise ValueError if one of these `ProgramServer` arguments is invalid."""
    methods = ("start", "save", "put", "stop", "forget")
    if missing := [name for name in methods if not hasattr(sandbox, name)]:
        raise ValueError(
            f"sandbox has no {', '.join(missing)} method. It must implement quiesce.sandbox.Sandbox"
        )
    if reward is not None and not callable(reward):
        raise ValueError(f"reward must be a function of the finished program, not {reward!r:.80}")
    address = address_of(door_host)
    if not door_host or ":" in door_host or (address is not None and address.is_unspecified):
        raise ValueError(
            "door_host must be a name or IPv4 address at which sandboxes can reach this host, not "
            f"{door_host!r}"
        )
