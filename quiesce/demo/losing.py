"""`quiesce demo --lose`, which kills single Gym servers while the job keeps running."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from attrs import evolve

from quiesce.demo.audit import Audit
from quiesce.demo.effects import Effect, read_effects
from quiesce.demo.envs import DemoFailed
from quiesce.demo.events import Follow
from quiesce.demo.options import LOST_AFTER_S
from quiesce.demo.progress import Rollout
from quiesce.demo.story import Story, count
from quiesce.demo.supervisor import KILLS_WITHIN, Ended, Supervisor


class LosingSupervisor(Supervisor):
    """Kills servers but never the trainer. Only a server without replicas is restarted."""

    def _live(self, life: int) -> None:
        """Start the job, kill one server of each chosen kind in turn, and wait for the end."""
        self.start(life)
        kinds = self.options.losses
        for number, kind in enumerate(kinds, start=1):
            share = KILLS_WITHIN * number / (len(kinds) + 1)
            self.until(partial(self._is_due, share), f"the instant of loss {number}")
            self._lose(kind)
        self._until_the_end()

    def _is_due(self, share: float) -> bool:
        """Return whether it is time to kill a server, after `share` of all turns are played."""
        if "trainer" in self.mortal.exited():
            return True
        return bool(self.saved() and self._played(share) and self._unfinished())

    def _unfinished(self) -> list[Rollout]:
        """Return the rollouts that are still running."""
        return [one for one in self.display.progress.rollouts.values() if one.state == "running"]

    def _lose(self, kind: str) -> None:
        """Kill one server of this kind, and wait until every running rollout has progressed."""
        if "trainer" in self.mortal.exited():
            raise DemoFailed(
                f"The job was over before its {kind} server could be killed. Give it more "
                "--rollouts, or a shorter --interval-s."
            )
        name, *replicas = (name for name, its in self.spec.servers.items() if its == kind)
        self.mortal.kill_one(name)
        killed_s = time.monotonic()
        self.follow()
        before = self._unfinished()
        self._say("process", process=name, did="killed", kind=kind, replicas=replicas)
        if not replicas:
            self.start_server(name)
        now = self.display.progress.rollouts

        def all_played_on() -> bool:
            """Return whether every rollout that was running at the kill has progressed since."""
            return all(
                now[it.name].turn > it.turn or now[it.name].state != it.state for it in before
            )

        self.until(all_played_on, f"the rollouts to go on without {name}")
        self._say("note", text=f"  After {time.monotonic() - killed_s:.1f} s all have played on.")

    def audited(self) -> Ended:
        """Audit the job, also counting repeated model calls and checking for start-overs."""
        ended = super().audited()
        audit, effects = ended.audit, read_effects(self.places.effects)
        asked = sum(call["counts"] for call in Follow(self.places.calls).new())
        figures = evolve(audit.figures, model_calls_redone=asked - audit.figures.turns_finished)
        problems = (*audit.problems, *start_overs(effects))
        return evolve(ended, audit=Audit(problems, figures))


def start_overs(effects: Iterable[Effect]) -> list[str]:
    """Check that no rollout started over because a server was lost."""
    again = sorted({effect.rollout for effect in effects if effect.lineage != "0"})
    return [f"rollout {name} started over because a server was lost" for name in again]


class LossStory(Story):
    def _lines(self, event: Mapping[str, Any]) -> list[str]:
        """Return the lines to print for an event, with special ones for a killed server."""
        match event:
            case {"event": "process", "did": "killed", "process": name, "replicas": replicas}:
                return [self._loss(event["kind"], name), _who_takes_over(replicas)]
        return super()._lines(event)

    def _loss(self, kind: str, name: str) -> str:
        """Return the line that announces the kill of a server."""
        number, running = len(self._progress.crashes), self._progress.counts().get("running", 0)
        return (
            f"Loss {number} of {len(self._options.losses)}: SIGKILL to the {kind} server "
            f"'{name}', with {count(running, 'rollout')} unfinished."
        )

    def _cost(self, audit: Audit) -> list[str]:
        """Return the line that says how many calls were repeated because of the kills."""
        model = count(audit.figures.model_calls_redone, "model call")
        tools = count(audit.figures.turns_redone, "tool call")
        return [f"  No rollout started over. {model} and {tools} were made again."]


def _who_takes_over(replicas: Iterable[str]) -> str:
    """Return the line that says whether replicas or a new server take over the work."""
    if others := ", ".join(replicas):
        return f"  It stays dead. After {LOST_AFTER_S:g} s of silence its work goes to {others}."
    return "  An empty one starts at its address. Nothing else is restarted."
