"""Runs the job by starting, killing and restarting its processes, and audits the result.

The supervisor holds no rollout state, so only what is on disk survives a kill. A `life` is the
index of one start of the job, and is 0 before the first kill.
"""

from __future__ import annotations

import json
import random
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.demo import local_ray
from quiesce.demo.processes import DemoFailed, free_ports, is_healthy, signals_deferred
from quiesce.monitoring.history import HISTORY
from quiesce.storage.folder.maintenance import read_catalog
from quiesce.storage.folder.reader import read_manifest
from tests.assembled.audit import Audit, Evidence, Finish, audit
from tests.assembled.events import LogTail, read_effects
from tests.assembled.options import JobPaths, Options
from tests.assembled.spec import Spec, env_of
from tests.kills.forkserver import ForkingGroup

POLL_S = 0.1
KILLS_WITHIN = 0.85  # share of all turns; a later kill might find no rollout running


class Supervisor:
    """One run of the job. It works in `folder`, which it does not delete."""

    def __init__(self, options: Options, folder: Path) -> None:
        self.options = options
        self.places = JobPaths(folder)
        self.places.make()
        self._random = random.Random(options.seed)
        self._ray_folder = Path(tempfile.mkdtemp(prefix="quiesce-ray-"))
        self._env = local_ray.environment() | {"PYTHONUNBUFFERED": "1"}
        self._env["PYTHONPATH"] = str(Path(__file__).parents[2])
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
        self._lasting = ForkingGroup(self.places.logs)  # It survives kills, as a vLLM fleet would.
        self.mortal = ForkingGroup(self.places.logs)
        self._forkserver: subprocess.Popen[bytes] | None = None
        self._history = LogTail(self.places.snapshots / HISTORY)
        self._effects = LogTail(self.places.effects)
        self._deadline = time.monotonic() + options.deadline_s
        self._saved_at_start = 0
        self._saves = 0
        self._turns_played: set[tuple[str, int]] = set()
        # The Gym servers that wrote the newest snapshot, for each start of the job.
        self._saved_by: list[tuple[str, ...]] = []

    def run(self) -> Audit:
        """Run the job to the end, or raise `DemoFailed`. All of its processes are stopped."""
        try:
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

    # -- one start of the job ------------------------------------------------------------------

    def _live(self, life: int) -> None:
        """Start the job and kill it when due, or let it finish if this is the last start."""
        self._saved_at_start = self._saves
        self.start(life)
        if life == self.options.crashes:
            self.wait_for_trainer()
            return
        self.until(lambda: self._ripe(life), f"the instant of kill {life + 1}")
        # A random delay lets the kill land anywhere in the cycle of saves.
        at = time.monotonic() + self._random.uniform(0.0, 1.2 * self.options.interval_s)
        self.until(lambda: time.monotonic() >= at or self._played(KILLS_WITHIN), "the kill")
        self.mortal.kill()
        self._follow()
        self._look_who_saved()

    def wait_for_trainer(self) -> None:
        """Wait for the trainer to exit, and record which servers wrote the last snapshot."""
        self.until(lambda: "trainer" in self.mortal.exited(), "the rollouts to finish")
        self._look_who_saved()

    def start(self, life: int) -> None:
        """Start everything except the model, and wait until the trainer has restored.

        `life` is the number of times that the job has been restarted.
        """
        self.spec = evolve(self.spec, life=life)
        self.spec.write(self.places.spec)
        self._start_processes()
        self.until(lambda: self.places.started(life).is_file(), "the restore")

    def _start_processes(self) -> None:
        """Start the trainer and the servers together, and wait for the data plane."""
        self.places.sink.unlink(missing_ok=True)
        self.mortal.start(
            "trainer", "tests.assembled.trainer", str(self.places.spec), env=self._env
        )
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
        port = self.spec.ports["upstream"]
        script = f"--seed={self.options.seed}", f"--delay-s={self.options.delay_s}"
        self._lasting.start("model", "quiesce.demo.scripted", f"--port={port}", *script, env={})
        self.until(lambda: is_healthy(port), "the model")

    def _ripe(self, life: int) -> bool:
        """Return whether to kill the job now, as it has a new snapshot and enough turns played.

        `life` is the number of restarts so far. Each restart raises the number of turns needed.
        """
        if "trainer" in self.mortal.exited():
            return True  # If rollouts are missing, that share may never be reached.
        if self._saves <= self._saved_at_start:
            return False
        return self._played(KILLS_WITHIN * (life + 1) / (self.options.crashes + 1))

    def _played(self, share: float) -> bool:
        """Return whether at least this fraction of all turns has been played."""
        return len(self._turns_played) >= share * self.spec.turns

    # -- waiting -------------------------------------------------------------------------------

    def until(self, reached: Callable[[], bool], what: str) -> None:
        """Wait until `reached()`. Raises `DemoFailed` on a crash or a timeout.

        `what` describes the awaited condition in the timeout's message.
        """
        while not reached():
            self._follow()
            self._lasting.raise_if_failed()
            self.mortal.raise_if_failed()
            if time.monotonic() > self._deadline:
                raise DemoFailed(f"Timed out waiting for {what}. See {self.places.logs}.")
            time.sleep(POLL_S)

    def _follow(self) -> None:
        """Count the turns and the saves that are new in the logs."""
        steps = (effect for effect in self._effects.new() if effect["turn"])
        self._turns_played |= {(step["rollout"], step["turn"]) for step in steps}
        self._saves += sum(line["outcome"] == "saved" for line in self._history.new())

    def restores(self) -> list[dict[str, Any]]:
        """Return what each restore has found."""
        return LogTail(self.places.events).new()

    # -- the end -------------------------------------------------------------------------------

    def audited(self) -> Audit:
        """Collect the evidence that the finished job left, and audit it."""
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
            saved_by=tuple(self._saved_by) if self.options.restore_onto else None,
        )
        return audit(evidence)

    def _look_who_saved(self) -> None:
        """Record which Gym servers wrote the newest snapshot."""
        newest = self.places.snapshots / str(read_catalog(self.places.snapshots).newest)
        self._saved_by.append(tuple(read_manifest(newest).facts["gym"]["servers"]))
