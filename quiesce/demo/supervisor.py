"""Runs the demo: starts the model and the trainer, kills and restarts the trainer, and audits it.

The trainer gets nothing from this process but its options, so only its folder survives a kill.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import shutil
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import httpx
from attrs import asdict

from quiesce.demo import local_ray, trainer
from quiesce.demo.audit import ModelLog, audit
from quiesce.demo.options import GROUP_SIZE, Options
from quiesce.demo.processes import (
    DemoFailed,
    ProcessGroup,
    free_ports,
    is_healthy,
    signals_deferred,
)
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.rollouts import read
from quiesce.servers.http.listening import serving
from quiesce.util.logs import counted

POLL_S = 0.05
RAY_ATTEMPTS = 3
KILLS_WITHIN = 0.85  # A kill after this share of all turns might find no rollout running.
EARLIEST_KILLED_TURN = 3


class Demo:
    """One run of the demo.

    Args:
        folder: Where the job, its checkpoints and the logs go. It is not deleted.
        say: Prints a line.
        show_progress: Gets the number of turns that have been played.
    """

    def __init__(
        self,
        options: Options,
        folder: Path,
        say: Callable[[str], None],
        show_progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        self._options = options
        self._folder = folder
        self._say = say
        self._show_progress = show_progress
        self._model = ProcessGroup(folder / "logs")  # It survives the kills, as a vLLM fleet would.
        self._job = ProcessGroup(folder / "logs")
        self._env = local_ray.environment() | {"PYTHONUNBUFFERED": "1"}
        if Path.cwd() != Path(__file__).parents[2]:
            # Otherwise `python -m` would import the user's ./random.py or ./quiesce.
            self._env["PYTHONSAFEPATH"] = "1"
        self._deadline = time.monotonic() + options.deadline_s
        self._turns_at_risk = 0  # what restarts from the checkpoints would have repeated

    def run(self) -> list[str]:
        """Return the audit's problems, or raise `DemoFailed`. No process is left either way."""
        # The path of Ray's sockets must be short, so they cannot be in the user's folder.
        self._ray_folder = Path(tempfile.mkdtemp(prefix="quiesce-ray-"))
        try:
            return asyncio.run(self._run())
        finally:
            with signals_deferred():
                self._job.kill()
                self._model.kill()
                shutil.rmtree(self._ray_folder, ignore_errors=True)

    async def _run(self) -> list[str]:
        options = self._options
        player = "A small LLM" if options.policy == "llm" else "A scripted policy"
        self._say(f"{player} plays {options.rollouts} multi-turn rollouts of FrozenLake.")
        [port] = free_ports(1)
        model = httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", timeout=None, trust_env=False
        )
        self._log = ModelLog(model)
        async with model, serving(self._log.app, 0) as url:
            await self._start_model(port)
            on_ray = options.data_plane == "transfer_queue"
            self._say(f"Starting a Job{', with its tokens in TransferQueue on Ray' * on_ray}.")
            for kills in range(options.crashes + 1):
                await self._start_trainer(f"{url}/v1", kills)
                if not await self._play_and_kill(kills):
                    break
                self._say("Restarting from what is on disk.")
        samples = trainer.load_checkpoint(self._folder, len(options.steps))
        if options.verbose:
            for sample in samples:
                self._say(f"  Rollout {sample['number']} earned {sample['result']['reward']:.3f}.")
        problems = await audit(options.tasks, samples, self._log)
        turns = len(self._log.newest)
        repeated = len(self._log.calls) - turns
        if 0 < self._turns_at_risk <= repeated:
            problems.append(f"The kills cost {repeated} turns, so no saved turn was restored.")
        if not problems:
            self._say(f"Audit: {options.rollouts} rollouts were trained on once each.")
            self._say(f"  Their {turns} prompts, tokens and rewards equal a run without quiesce.")
            if self._turns_at_risk:
                self._say(
                    f"  The kills cost {counted(repeated, 'turn')}. Starting "
                    f"over from the checkpoints would have cost {self._turns_at_risk}."
                )
        return problems

    async def _start_model(self, port: int) -> None:
        options = self._options
        if options.policy == "llm":
            command = ["quiesce.demo.llm", f"--llm={options.llm}"]
        else:
            command = ["quiesce.demo.scripted", f"--seed={options.seed}"]
            command.append(f"--delay-s={options.delay_s}")
        self._model.start("model", *command, f"--port={port}", env=self._env)
        await self._until(lambda: is_healthy(port), "the model")

    async def _start_trainer(self, model_url: str, kills: int) -> None:
        """Start the trainer, and retry if Ray misses one of its fixed timeouts."""
        started = self._folder / trainer.STARTED
        options = json.dumps(asdict(self._options))
        arguments = str(self._folder), options, model_url, str(kills), str(self._ray_folder)
        for _ in range(RAY_ATTEMPTS):
            started.unlink(missing_ok=True)
            self._job.start("trainer", trainer.__name__, *arguments, env=self._env)
            try:
                await self._until(started.exists, "the trainer to start")
                return
            except DemoFailed:
                if self._options.data_plane == "memory" or not self._job.exited():
                    raise
            self._job.kill()
        logs = self._folder / "logs"
        local_ray.keep_logs(self._ray_folder, logs / "ray")
        tail = self._job.tail("trainer")
        *_, cause = [tail, *re.findall(r"(?m)^[\w.]*(?:Error|Exception)\b.*", tail)]
        raise DemoFailed(
            f"Ray and TransferQueue did not start in {RAY_ATTEMPTS} attempts: {cause}\n"
            f"The logs are in {logs}. To run without Ray, add --data-plane memory."
        )

    async def _play_and_kill(self, kills: int) -> bool:
        """Follow the trainer until its kill is due or it has finished. Return if it was killed."""
        options = self._options
        log = self._log
        first_call = len(log.calls)
        position = kills + random.Random(f"{options.seed} {kills}").uniform(0.8, 1.2)
        due = KILLS_WITHIN * options.rollouts * options.turns * position / (options.crashes + 1)
        announced: set[int] = set()

        def is_due() -> bool:
            calls = log.calls[first_call:]
            first_turns = {call.sample: call.turn for call in reversed(calls)}
            for sample, turn in first_turns.items():
                if turn > 1 and sample not in announced and (options.verbose or not announced):
                    announced.add(sample)
                    self._say(f"  Rollout {sample} continues at turn {turn}.")
            is_midway = bool(calls) and EARLIEST_KILLED_TURN <= calls[-1].turn < options.turns
            is_time = kills < options.crashes and len(log.newest) >= due and is_midway
            return is_time and self._has_saved_turns()

        await self._until(lambda: is_due() or bool(self._job.exited()), "the rollouts")
        if self._job.exited():
            if kills < options.crashes:
                self._say(f"The job finished before kill {kills + 1}. Give it more --rollouts.")
            return False
        killed = self._job.kill()
        step = sum(1 for _ in (self._folder / trainer.CHECKPOINTS).iterdir())
        trained = GROUP_SIZE * sum(map(len, options.steps[:step]))
        at_risk = sum(sample >= trained for sample, _ in log.newest)
        self._turns_at_risk += at_risk
        self._say(
            f"Kill {kills + 1} of {options.crashes}: SIGKILL to {killed} processes, with "
            f"{counted(at_risk, 'turn')} that no checkpoint has."
        )
        return True

    def _has_saved_turns(self) -> bool:
        """Return whether a restart would have a rollout to continue."""
        try:
            saved = read(self._folder / trainer.JOB_FOLDER)
            return any(history.turns and not history.finished for history in saved)
        except (ValueError, OSError, SnapshotRejected):  # A save is replacing what was read.
            return False

    async def _until(self, is_reached: Callable[[], bool], what: str) -> None:
        """Wait for a condition. Raises `DemoFailed` if a process fails or the time is up."""
        while True:
            was_reached = is_reached()
            self._show_progress(len(self._log.newest))
            self._model.raise_if_failed()
            self._job.raise_if_failed()
            if was_reached:
                return
            if time.monotonic() > self._deadline:
                raise DemoFailed(
                    f"Timed out after {self._options.deadline_s:g} s, waiting for {what}. Raise "
                    f"--deadline-s, or see the logs in {self._folder / 'logs'}."
                )
            await asyncio.sleep(POLL_S)
