"""Coding agents in sandboxes as an environment of the demo."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from attrs import evolve, frozen

from quiesce.demo import audit as of_all
from quiesce.demo.audit import Audit, Evidence, Finish
from quiesce.demo.envs import DemoFailed, Deployment, Env, Start
from quiesce.demo.events import Effect, LogTail
from quiesce.demo.frozenlake_env import FrozenLake
from quiesce.demo.options import GENERATIONS, Options
from quiesce.demo.programs import sandboxes
from quiesce.demo.programs.repositories import REPOSITORIES, Repository
from quiesce.demo.report import Story
from quiesce.participants.gym.protocol.wire import Kind
from quiesce.sandbox import SandboxError
from quiesce.util.logs import counted

SHOWN = 8  # the most agents to show in the table of repeated calls


# -- auditing coding agents ------------------------------------------------------------------------


@frozen
class ModelCall:
    """A call that reached the model. `life` is the index of the job's start that made it."""

    rollout: str
    life: int
    turn: int


@frozen
class Resumed:
    """How many model calls and commands of one agent were restored at the job's restart `life`."""

    rollout: str
    life: int
    calls: int
    commands: int

    @property
    def turns(self) -> int:
        """The number of completed turns. Model call n + 1 implies that turn n was completed."""
        return max(self.commands, self.calls - 1)


@frozen(kw_only=True)
class ProgramEvidence:
    """The additional input of the audit of coding agents.

    Attributes:
        calls: The model calls, in the order of the model's log.
        chained: How many calls of each training row form one prefix chain.
        folders: The sandbox folders that remain after the last rollout.
        processes: The sandbox processes that remain after the last rollout.
    """

    crashes: int
    calls: Sequence[ModelCall]
    resumed: Sequence[Resumed]
    rewards: Mapping[str, float]
    chained: Mapping[str, int]
    folders: Sequence[str] = ()
    processes: Sequence[int] = ()


def audit(evidence: Evidence, more: ProgramEvidence) -> Audit:
    """Run the common checks and those for coding agents, and return the combined result."""
    common = of_all.audit(evidence)
    # Skip rollouts whose row is missing, which the common audit has already reported.
    finished = [finish for finish in evidence.finished if finish.token]
    red = [finish.rollout for finish in finished if more.rewards[finish.rollout] != 1]
    problems = (
        *common.problems,
        *(f"rollout {name}: its tests fail" for name in red),
        *_saved_turns(more.resumed, evidence.effects, more.calls),
        *_token_histories(finished, more.chained),
        *(f"the scratch folder {path} was left behind" for path in more.folders),
        *(f"process {pid} of a sandbox still runs" for pid in more.processes),
    )
    redone = calls_redone(evidence.drawn, more.calls, more.crashes)
    return evolve(common, problems=problems, calls_redone=redone)


def _saved_turns(
    resumed: Iterable[Resumed], effects: Sequence[Effect], calls: Iterable[ModelCall]
) -> list[str]:
    """Report commands and model calls that ran again although the snapshot had their results.

    At most one command and one model call are reported for each rollout.
    """
    saved = {(item.rollout, item.life): item for item in resumed}
    ran, commands, repeated = Counter[tuple[str, int]](), dict[str, str](), dict[str, str]()
    for effect in effects:
        rollout, turn = effect.rollout, effect.turn
        ran[rollout, turn] += 1
        held = saved.get((rollout, int(effect.run.partition(".")[0])))
        if held and 0 < turn <= held.turns:
            what = f"the command of saved turn {turn} was applied {ran[rollout, turn]} times"
            commands.setdefault(rollout, what)
    for call in calls:
        if (held := saved.get((call.rollout, call.life))) and call.turn <= held.calls:
            repeated.setdefault(call.rollout, f"saved call {call.turn} went to the model again")
    return [
        f"rollout {name}: {what}" for name, what in sorted([*commands.items(), *repeated.items()])
    ]


def _token_histories(finished: Iterable[Finish], chained: Mapping[str, int]) -> list[str]:
    """Report each rollout in which a prompt does not extend the previous prompt and reply.

    `chained` counts each rollout's model calls whose tokens form one growing sequence. That should
    be all of them: one per command, and one more for the agent's final message.
    """
    return [
        f"rollout {finish.rollout}: {calls} of its {finish.turns + 1} calls form one prefix chain"
        for finish in finished
        if (calls := chained.get(finish.rollout, 0)) != finish.turns + 1
    ]


def calls_redone(
    rollouts: Iterable[str], calls: Iterable[ModelCall], crashes: int
) -> dict[str, list[int]]:
    """Return, for each rollout, how many model calls each kill of the job made it repeat."""
    redone = {rollout: [0] * crashes for rollout in rollouts}
    first_start: dict[tuple[str, int], int] = {}
    for call in calls:
        if (life := first_start.get((call.rollout, call.turn), call.life)) < call.life:
            redone[call.rollout][life] += 1
        first_start[call.rollout, call.turn] = call.life
    return redone


# -- output ----------------------------------------------------------------------------------------


class ProgramStory(Story):
    """Turns the events of the coding agent demo into sentences."""

    noun, unfinished, servers = "agent", "in mid-work", "a program server, a policy server"
    _calls_kept = 0

    def _headline(self) -> str:
        """Return the opening sentence, which says what the demo plays."""
        return (
            f"{self._options.rollouts} coding agents repair small repositories, each in its own "
            "sandbox. Their policy is scripted."
        )

    def _lines(self, event: Mapping[str, Any]) -> list[str]:
        """Return the lines to print for an event, including one resumed agent per restore."""
        if event["event"] != "resumed":
            return super()._lines(event)
        calls, commands = event["calls"], event["commands"]
        self._calls_kept += calls
        if not (self._wants_example and commands):
            return []
        self._wants_example = False
        where = f"{'in' if calls > commands else 'after'} turn {calls}"
        return [
            f"  {event['rollout']} resumes {where}: {counted(calls, 'call')} and "
            f"{counted(commands, 'command')} replayed, not run."
        ]

    def _example(self, name: str, run: int, turn: int) -> list[str]:  # noqa: ARG002
        """Suppress the base class's example of a resumed rollout, as this class prints its own."""
        return []

    def _findings(self, audit: Audit) -> list[str]:
        """Return the lines to print when the demo's final checks found no lost or doubled work."""
        figures = audit.figures
        return [
            f"Audit: all {figures.rollouts} agents ended with their tests green, and no training "
            "row is lost or doubled.",
            f"  Their files show each of {figures.effects_surviving} commands once. No command of "
            "a saved turn ran twice.",
            "  Each token history is one prefix chain. No sandbox, process or scratch folder is "
            "left.",
            *(self._cost(audit) if self._progress.crashes else []),
        ]

    def _cost(self, audit: Audit) -> list[str]:
        """Return the lines of a table of repeated model calls, by kill and rollout."""
        redone = audit.calls_redone
        total = sum(map(sum, redone.values()))
        names = sorted(redone, key=lambda name: -sum(redone[name]))[:SHOWN]
        names = [name for name in redone if name in names]
        rows = [["" if len(names) == len(redone) else "the most:", *names]]
        rows += [
            [f"kill {kill + 1}", *(str(redone[name][kill]) for name in names)]
            for kill in range(len(self._progress.crashes))
        ]
        return [
            f"  The kills cost {counted(total, 'model call')}. Starting over would have cost "
            f"{total + self._calls_kept}. Repeated calls:",
            *(f"    {head:<9}{''.join(f'{cell:>7}' for cell in cells)}" for head, *cells in rows),
        ]


# -- the demo environment --------------------------------------------------------------------------


@frozen
class Programs(Env):
    """The demo environment in which coding agents repair repositories in sandboxes."""

    options: Options
    story = ProgramStory

    def servers(self, life: int) -> dict[str, Kind]:
        """Return each agent and policy server's kind by name, for start number `life`."""
        servers = FrozenLake(self.options).servers(life)
        return {name: kind for name, kind in servers.items() if kind != "resource"}

    def prompt(self, seed: int) -> dict[str, Any]:
        """Return the repair task of the prompt group with this seed."""
        repository, group = _repository(seed), self.options.seeds.index(seed)
        return {"task": repository.task, "repository": repository.name, "group": group}

    def turns(self, seed: int) -> int:
        """Return the number of commands that repair this seed's repository."""
        return len(_repository(seed).repair(""))

    def model(self, spec: Deployment) -> Start:
        """Return how to start the scripted coding model."""
        return Start("quiesce.demo.programs.model", [str(spec.places.spec)])

    def prepare(self, spec: Deployment) -> None:
        """Write the repositories, and check that sandboxes work. Raises `DemoFailed`."""
        for name, repository in REPOSITORIES.items():
            repository.write(spec.places.repositories / name)
        try:
            asyncio.run(sandboxes.try_out(spec.places))
        except SandboxError as error:
            where = "The scratch folder is in the demo's folder, which --folder moves."
            raise DemoFailed(f"{error}\n{where}") from None

    def clean(self, spec: Deployment) -> None:
        """Remove the folders that killed sandboxes left behind."""
        sandboxes.remove(spec.places)

    def audit(self, spec: Deployment, evidence: Evidence, found: Mapping[str, Any]) -> Audit:
        """Check the finished job for lost or doubled work, and for sandboxes left behind.

        `found` is the trainer's final report, which includes each rollout's reward.
        """
        places = spec.places
        resumed = [item for item in LogTail(places.events).new() if item.pop("event") == "resumed"]
        more = ProgramEvidence(
            crashes=self.options.crashes,
            calls=[ModelCall(**call) for call in LogTail(places.calls).new()],
            resumed=[Resumed(**item) for item in resumed],
            rewards=found["rewards"],
            chained=found["chained"],
            folders=sandboxes.folders(places),
            processes=sandboxes.processes(places),
        )
        return audit(evidence, more)


def _repository(seed: int) -> Repository:
    """Return the repository that the prompt group with this seed repairs."""
    return list(REPOSITORIES.values())[seed // GENERATIONS % len(REPOSITORIES)]
