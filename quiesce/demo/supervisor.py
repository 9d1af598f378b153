"""Runs the demo by starting, killing and restarting its processes, and audits the result.

The supervisor holds no rollout state, so only what is on disk survives a kill. A `life` is the
index of one start of the job, and is 0 before the first kill.
"""

from __future__ import annotations

import json
import random
import re
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from quiesce.demo import local_ray, sabotage
from quiesce.demo.audit import Audit, Evidence, Finish
from quiesce.demo.envs import DemoFailed
from quiesce.demo.events import Effect, LogTail, RolloutProgress, read_effects
from quiesce.demo.options import LOST_AFTER_S, REWIND_AFTER_KILL, REWIND_BY, DemoPaths, Options
from quiesce.demo.processes import ProcessGroup, free_ports, signals_deferred
from quiesce.demo.report import Display, Story
from quiesce.demo.spec import Spec, env_of
from quiesce.monitoring.history import HISTORY
from quiesce.monitoring.status import STATUS
from quiesce.storage.folder.maintenance import AbandonReason, read_catalog
from quiesce.storage.folder.reader import read_manifest
from quiesce.util.logs import counted

POLL_S = 0.1
RAY_ATTEMPTS = 3
KILLS_WITHIN = 0.85  # share of all turns; a later kill might find no rollout running


@frozen
class Ended:
    """The result of a finished demo, with its audit and each rollout's row counts."""

    audit: Audit
    rows: dict[str, dict[str, int]]


class Supervisor:
    """One run of the demo. It works in `folder`, which it does not delete."""

    def __init__(self, options: Options, folder: Path, display: Display) -> None:
        self.options, self.display = options, display
        self.places = DemoPaths(folder)
        self.places.make()
        self._random = random.Random(options.seed)
        self._ray_folder = Path(tempfile.mkdtemp(prefix="quiesce-ray-"))
        self._env = _environment()
        env = env_of(options)
        names = ["upstream", "sink", *(env.servers(0) | env.servers(1))]
        self.spec = Spec(
            options=options,
            folder=str(folder),
            ray_folder=str(self._ray_folder),
            token=secrets.token_hex(16),
            run_token=secrets.token_hex(16),
            ports=dict(zip(names, free_ports(len(names)), strict=True)),
        )
        self._lasting = ProcessGroup(
            self.places.logs
        )  # Survives kills, as a real vLLM fleet would.
        self.mortal = ProcessGroup(self.places.logs)
        self._forkserver: subprocess.Popen[bytes] | None = None
        self._events = LogTail(self.places.events)
        self._history = LogTail(self.places.snapshots / HISTORY)
        self._effects = LogTail(self.places.effects)
        self._deadline = time.monotonic() + options.deadline_s
        self._saved_at_start = 0
        # The Gym servers that wrote the newest snapshot, for each start of the job.
        self._saved_by: list[tuple[str, ...]] = []

    def run(self) -> Ended:
        """Run the demo to the end, or raise `DemoFailed`. All of its processes are stopped."""
        try:
            self.spec.env.prepare(self.spec)
            self.start_model()
            for life in range(self.options.crashes + 1):
                self._live(life)
            return self.audited()
        finally:
            self.stop()

    def stop(self) -> None:
        """Kill everything that was started."""
        with signals_deferred():
            self.mortal.kill()
            self._lasting.kill()
            shutil.rmtree(self._ray_folder, ignore_errors=True)
            self.spec.env.clean(self.spec)

    # -- one start of the job ------------------------------------------------------------------

    def _live(self, life: int) -> None:
        """Start the job and kill it when due, or let it finish if this is the last start."""
        begun = time.monotonic()
        self._saved_at_start = self.saved()
        self.start(life)
        if life == self.options.crashes:
            self._wait_for_trainer()
            return
        self.until(lambda: self._ripe(life), f"the instant of kill {life + 1}")
        # A random delay lets the kill land anywhere in the cycle of saves.
        at = time.monotonic() + self._random.uniform(0.0, 1.2 * self.options.interval_s)
        self.until(lambda: time.monotonic() >= at or self._played(KILLS_WITHIN), "the kill")
        killed = self.mortal.kill()
        self.follow()
        everything = f"everything ({killed} processes, SIGKILL)"
        self._say("process", process=everything, did="killed", processes=killed)
        self._say("detail", text=f"life {life + 1} lasted {time.monotonic() - begun:.1f} s")
        self._look_who_saved()
        self._sabotage(sabotage.flip_bit)

    def _wait_for_trainer(self) -> None:
        """Wait for the trainer to exit, and record which servers wrote the last snapshot."""
        self.until(lambda: "trainer" in self.mortal.exited(), "the rollouts to finish")
        self._say("process", process="trainer", did="exited")
        self._look_who_saved()

    def start(self, life: int) -> None:
        """Start everything except the model, and wait until the trainer has restored.

        `life` is the number of times that the job has been restarted.
        """
        begun = time.monotonic()
        self.spec = evolve(self.spec, life=life)
        self.spec.write(self.places.spec)
        self._say("starting", life=life, turns=self.spec.turns)
        self._start_with_retries()
        self.until(lambda: self.places.started(life).is_file(), "the restore")
        self._say("process", process="everything", did="started", took_s=time.monotonic() - begun)

    def _start_with_retries(self) -> None:
        """Start the processes, and retry if Ray fails to start.

        Some of Ray's start-up timeouts are fixed, and a busy machine can miss them.
        """
        for attempt in range(1, RAY_ATTEMPTS + 1):
            try:
                self._start_processes()
                return
            except DemoFailed:
                if self.options.data_plane == "memory" or "trainer" not in self.mortal.exited():
                    raise
            self.mortal.kill()
            if attempt < RAY_ATTEMPTS:
                self._say("note", text=f"  Ray did not start. Attempt {attempt + 1} follows.")
        local_ray.keep_logs(self._ray_folder, self.places.logs / "ray")
        raise DemoFailed(
            f"Ray and TransferQueue did not start in {RAY_ATTEMPTS} attempts: "
            f"{_last_error(self.mortal.tail('trainer'))}\n"
            f"The logs are in {self.places.logs}. To run without Ray, add --data-plane memory."
        )

    def _start_processes(self) -> None:
        """Start the trainer and the servers together, and wait for the data plane."""
        self.places.sink.unlink(missing_ok=True)
        self.mortal.start("trainer", "quiesce.demo.trainer", str(self.places.spec), env=self._env)
        for name, kind in self.spec.servers.items():
            if kind == "policy" and not self.spec.env.waits_for_sink:
                self.until(self.places.sink.is_file, "the data plane")
            self.start_server(name)
        self.until(self.places.sink.is_file, "the data plane")

    def start_server(self, name: str) -> None:
        """Start one Gym server on its own port."""
        start = self.spec.env.server(self.spec, name)
        env = {**self._env, **start.env, "QUIESCE_TOKEN": self.spec.token}
        if self.spec.servers[name] == "agent":
            env |= {"QUIESCE_RUN_TOKEN": self.spec.run_token}
        # Only policy servers join Ray, and tools can run arbitrary code.
        if self.spec.servers[name] != "policy":
            env |= {"RAY_AUTH_TOKEN": ""}
        if start.imported:
            forkserver = self._forkserver = self._forkserver or self._lasting.start_forkserver(
                start.module, start.imported, env=self._env, python=start.python
            )
            self.mortal.fork(name, forkserver, *start.arguments, env=env)
        else:
            self.mortal.start(name, start.module, *start.arguments, env=env, python=start.python)

    def start_model(self) -> None:
        """Start the model server, which outlives the kills, and wait until it is healthy."""
        begun, start = time.monotonic(), self.spec.env.model(self.spec)
        self.spec.write(self.places.spec)
        self._lasting.start("model", start.module, *start.arguments, env=self._env)
        self.until(lambda: _is_healthy(self.spec.ports["upstream"]), "the model")
        self._say("process", process="model", did="started", took_s=time.monotonic() - begun)

    def _ripe(self, life: int) -> bool:
        """Return whether to kill the job now, as it has a new snapshot and enough turns played.

        `life` is the number of restarts so far. Each restart raises the number of turns needed.
        """
        if "trainer" in self.mortal.exited():
            return True  # If rollouts are missing, that share may never be reached.
        if self.saved() <= self._saved_at_start:
            return False
        if self.options.rewind and life + 1 == REWIND_AFTER_KILL and self.saved() <= REWIND_BY:
            return False  # --rewind needs enough snapshots to go back by.
        return self._played(KILLS_WITHIN * (life + 1) / (self.options.crashes + 1))

    def _played(self, share: float) -> bool:
        """Return whether at least this fraction of all turns has been played."""
        return len(self.display.progress.played) >= share * self.spec.turns

    def saved(self) -> int:
        """Return the number of snapshots saved so far."""
        return len(self.display.progress.saved)

    # -- waiting and reporting -----------------------------------------------------------------

    def until(self, reached: Callable[[], bool], what: str) -> None:
        """Display events until `reached()`. Raises `DemoFailed` on a crash or a timeout.

        `what` describes the awaited condition in the timeout's message.
        """
        while not reached():
            self.follow()
            for group in (self._lasting, self.mortal):
                for name, code in group.exited().items():
                    if code != 0:
                        raise DemoFailed(f"{name} ended with code {code}:\n{group.tail(name)}")
            if time.monotonic() > self._deadline:
                raise DemoFailed(
                    f"Timed out after {self.options.deadline_s:.0f} s, waiting for {what}. Raise "
                    f"--deadline-s, or see the logs in {self.places.logs}."
                )
            time.sleep(POLL_S)
        self.follow()

    def follow(self) -> None:
        """Read what is new in the logs and the status file, and display it."""
        # Read first but shown last, so that a rollout's end follows all of its effects.
        logged = self._events.new()
        events = [_rollout_event(effect) for effect in self._effects.new()]
        events += logged
        attempts = [line for line in self._history.new() if line["outcome"] != "restored"]
        events += [{**line, "event": "snapshot"} for line in attempts]
        if (phase := _phase(self.places.snapshots / STATUS)) != self.display.progress.phase:
            events.append({"event": "phase", "phase": phase})
        self.display.show(events)

    def _say(self, event: str, **data: Any) -> None:
        """Display an event of the named kind, with `data` as its fields."""
        self.display.show([{"event": event, **data}])

    # -- the end -------------------------------------------------------------------------------

    def audited(self) -> Ended:
        """Collect the evidence that the finished job left, and audit it."""
        self._sabotage(sabotage.leave_tmp)
        if not self.places.evidence.is_file():
            raise DemoFailed(
                "the trainer did not write the evidence file that the audit checks. Its log ends "
                f"with:\n{self.mortal.tail('trainer')}"
            )
        found = json.loads(self.places.evidence.read_text(encoding="utf-8"))
        evidence = Evidence(
            drawn=tuple(self.spec.rollouts),
            finished=tuple(Finish(**finish) for finish in found["finished"]),
            dropped=tuple(found["dropped"]),
            rows=tuple(found["rows"]),
            trained={int(step): tuple(keys) for step, keys in found["trained"].items()},
            effects=tuple(read_effects(self.places.effects)),
            folders=tuple(path.name for path in self.places.snapshots.iterdir()),
            capture=tuple(found["capture"]),
            capture_named=tuple(found["capture_named"]),
            left_behind=self._left_behind(),
            saved_by=tuple(self._saved_by) if self.options.restore_onto else None,
        )
        return Ended(self.spec.env.audit(self.spec, evidence, found), found["rows_of"])

    def _look_who_saved(self) -> None:
        """Record which Gym servers wrote the newest snapshot."""
        newest = self.places.snapshots / str(read_catalog(self.places.snapshots).newest)
        self._saved_by.append(tuple(read_manifest(newest).facts["gym"]["servers"]))

    def _left_behind(self) -> tuple[str, ...] | None:
        """Return the snapshots that --rewind abandoned, or None without that option."""
        if not self.options.rewind:
            return None
        seen = read_catalog(self.places.snapshots).snapshots
        return tuple(
            entry.id for entry in seen if entry.left and entry.left.why is AbandonReason.WENT_BACK
        )

    def _sabotage(self, damage: Callable[[Path], Path]) -> None:
        """Apply `damage` to the snapshot folder if --sabotage names that function."""
        name = damage.__name__
        if name == self.options.sabotage:
            self._say("note", text=sabotage.announcement(name, damage(self.places.snapshots)))


def _environment() -> dict[str, str]:
    """Return the environment variables to add for the demo's child processes."""
    env = local_ray.environment() | {"PYTHONUNBUFFERED": "1"}
    if Path.cwd() != Path(__file__).parents[2]:
        # Otherwise `python -m` would import the user's ./random.py or ./quiesce.
        env["PYTHONSAFEPATH"] = "1"
    return env


def _last_error(log: str) -> str:
    """Return the last exception in a log without its traceback, or else the last line."""
    errors = re.findall(r"^[\w.]*(?:Error|Exception)\b.*", log, re.MULTILINE)
    return (errors or log.strip().splitlines() or ["the trainer exited without a message"])[-1]


def _is_healthy(port: int) -> bool:
    """Return whether the local server on this port answers /health with status 200."""
    import httpx

    try:
        return httpx.get(f"http://127.0.0.1:{port}/health", timeout=2.0).status_code == 200
    except httpx.HTTPError:
        return False


def _rollout_event(effect: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a logged tool call to a "rollout" event for the display."""
    run = int(effect["run"].partition(".")[2] or 0)
    rollout, turn = effect["rollout"], effect["turn"]
    return {"event": "rollout", "rollout": rollout, "run": run, "turn": turn, "state": "running"}


def _phase(status: Path) -> str:
    """Return the engine's state from its status file, or "starting" if that is unreadable."""
    try:
        now = json.loads(status.read_text(encoding="utf-8"))["now"]
    except (OSError, ValueError, KeyError):
        return "starting"
    return "running" if now is None else str(now["state"])


# -- --lose, which kills single servers while the job keeps running --------------------------------


class LosingSupervisor(Supervisor):
    """Runs the demo for --lose, which kills single servers while the trainer keeps running.

    A killed server is restarted only if it has no replica to take over its work.
    """

    def _live(self, life: int) -> None:
        """Start the job, kill one server of each kind in --lose, and wait for the job to finish.

        `life` is the number of times that the job has been restarted.
        """
        self.start(life)
        kinds = self.options.losses
        for number, kind in enumerate(kinds, start=1):
            share = KILLS_WITHIN * number / (len(kinds) + 1)
            self.until(partial(self._is_due, share), f"the instant of loss {number}")
            self._lose(kind)
        self._wait_for_trainer()

    def _is_due(self, share: float) -> bool:
        """Return whether to kill a server now, or True if the trainer has exited.

        A kill needs a snapshot, a running rollout, and the fraction `share` of all turns played.
        """
        if "trainer" in self.mortal.exited():
            return True
        return bool(self.saved() and self._played(share) and self._unfinished())

    def _unfinished(self) -> list[RolloutProgress]:
        """Return the rollouts that are still running."""
        return [one for one in self.display.progress.rollouts.values() if one.state == "running"]

    def _lose(self, kind: str) -> None:
        """Kill one server of this kind, and wait until every running rollout has progressed."""
        if "trainer" in self.mortal.exited():
            raise DemoFailed(
                f"The job was over before its {kind} server could be killed. Give it more "
                "--rollouts, or a shorter --interval-s."
            )
        name, *replicas = (
            name for name, server_kind in self.spec.servers.items() if server_kind == kind
        )
        self.mortal.kill_one(name)
        killed_s = time.monotonic()
        self.follow()
        before = self._unfinished()
        self._say("process", process=name, did="killed", kind=kind, replicas=replicas)
        if not replicas:
            self.start_server(name)
        now = self.display.progress.rollouts

        def all_progressed() -> bool:
            """Return whether every rollout that was running at the kill has progressed since."""
            return all(
                now[rollout.name].turn > rollout.turn or now[rollout.name].state != rollout.state
                for rollout in before
            )

        self.until(all_progressed, f"the rollouts to continue without {name}")
        self._say(
            "note", text=f"  After {time.monotonic() - killed_s:.1f} s all rollouts have continued."
        )

    def audited(self) -> Ended:
        """Audit the job, count repeated model calls, and report rollouts restarted from scratch."""
        ended = super().audited()
        audit, effects = ended.audit, read_effects(self.places.effects)
        requests = sum(call["counts"] for call in LogTail(self.places.calls).new())
        figures = evolve(audit.figures, model_calls_redone=requests - audit.figures.turns_finished)
        problems = (*audit.problems, *start_overs(effects))
        return evolve(ended, audit=Audit(problems, figures))


def start_overs(effects: Iterable[Effect]) -> list[str]:
    """Return an error line for each rollout whose logged tool calls show a restart from scratch."""
    again = sorted({effect.rollout for effect in effects if effect.lineage != "0"})
    return [f"rollout {name} started over because a server was lost" for name in again]


class LossStory(Story):
    """Turns the events of a demo that kills single servers (--lose) into sentences."""

    def _lines(self, event: Mapping[str, Any]) -> list[str]:
        """Return the lines to print for an event, with special ones for a killed server."""
        match event:
            case {"event": "process", "did": "killed", "process": name, "replicas": replicas}:
                return [self._loss(event["kind"], name), _describe_takeover(replicas)]
        return super()._lines(event)

    def _loss(self, kind: str, name: str) -> str:
        """Return the line that announces the kill of a server."""
        number, running = len(self._progress.crashes), self._progress.counts().get("running", 0)
        return (
            f"Loss {number} of {len(self._options.losses)}: SIGKILL to the {kind} server "
            f"'{name}', with {counted(running, 'rollout')} unfinished."
        )

    def _cost(self, audit: Audit) -> list[str]:
        """Return the line that counts model and tool calls repeated after servers were killed."""
        model = counted(audit.figures.model_calls_redone, "model call")
        tools = counted(audit.figures.turns_redone, "tool call")
        return [f"  No rollout started over. {model} and {tools} were repeated."]


def _describe_takeover(replicas: Iterable[str]) -> str:
    """Return the line that says whether replicas or a new server take over the work."""
    if others := ", ".join(replicas):
        return f"  It stays dead. After {LOST_AFTER_S:g} s of silence its work goes to {others}."
    return "  An empty one starts at its address. Nothing else is restarted."
