"""Replays one history and returns a verdict."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

from attrs import evolve

from quiesce.checks.replay_check import local_rollouts, programs
from quiesce.checks.replay_check.causes import (
    ACT_RAISES,
    explain_ending,
    explain_stop,
    is_same_ending,
    saved_act,
)
from quiesce.checks.replay_check.server import ReplayServer, Stop
from quiesce.checks.replay_check.user_frames import raised_at
from quiesce.checks.replay_check.verdict import (
    DIVERGES,
    GOES_ON,
    OTHER_RESULT,
    RAISES,
    SAME_RESULT,
    TIMED_OUT,
    UNREPEATABLE,
    Act,
    Verdict,
    skipped,
    timed_out,
    turns_in,
    verdict_at,
)
from quiesce.participants.gym.protocol.wire import RAN_AGAIN, RunReply
from quiesce.participants.histories.history import NO_JOURNAL, History
from quiesce.sandboxes.program.server import ProgramServer, ProgramSettings
from quiesce.servers.agent.server import AgentServer, AgentSettings
from quiesce.servers.hold.routes import ControlPlane
from quiesce.servers.runs.options import Loop
from quiesce.servers.runs.server import RunServer
from quiesce.storage.journal.journal import Kind
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.storage.journal.unrecorded import rerun_reason
from quiesce.storage.journal.url_keys import masked_error

LIMIT_S = 30.0
NO_JOURNAL_HINT = (
    "Finished rollouts are saved without journals. To check them, give the controller "
    "keep_rollouts."
)
_OTHER_KIND: Mapping[Kind, tuple[str, str]] = {
    "loop": (
        "played by an agent server's loop",
        "Name that loop or its AgentServer.",
    ),
    "program": ("played by a program, not a loop", "Name its ProgramServer or CommandAgent."),
    "local": ("played in the trainer's process", "Name a function `loop(task)` that plays it."),
}
_EXPECTED = "expected `async def loop(task, http)` or an AgentServer"
_ARGUMENTS: Mapping[Kind, tuple[str, ...]] = {"loop": ("task", "http"), "local": ("task",)}
Agent = Callable[..., Awaitable[Any]] | AgentServer | ProgramServer
UNREPEATABLE_HINT = (
    "No journal can repeat that, so it was stopped there. Move it into a step, and play new "
    "rollouts, which record that. If it calls a server of the job at a new address, replay the "
    "AgentServer in place of its loop."
)
RERUN_HINT = (
    "A restore runs such a rollout again, and keeps its replies while its requests are equal. "
    "That needs its real tools, so check the agent with `quiesce run --drill`."
)


async def replay(history: History, loop: Agent, *, limit_s: float = LIMIT_S) -> Verdict:
    """Check whether a saved rollout would continue with the current code.

    The agent gets the recorded responses as it would after a restore, and is stopped when they run
    out. No call is sent and no `step` runs. A finished loop must end as it did before.

    Args:
        history: The saved rollout, as `quiesce.rollouts.read` returns it. A local rollout's replies
            and states are unpickled.
        loop: The agent: `async def loop(task, http)` or its `AgentServer`, a `ProgramServer`, or
            for a local rollout `async def loop(task)`. A history of another kind is skipped.
        limit_s: The time limit for an agent that hangs or spins.

    Returns:
        A verdict that is true on success, so you can write `assert await replay(history, loop)`.

    Raises:
        TypeError: `loop` is none of these.
    """
    kinds = kinds_played_by(loop)
    if kinds == {"local"} and history.journal.kind == "loop" and history.journal != NO_JOURNAL:
        raise TypeError(f"{_EXPECTED}, because {history.rollout_id} is not a local rollout")
    if why := _skip_reason(history, kinds):
        return skipped(history, *why)
    agent = _settings_or_function(loop)
    if isinstance(agent, ProgramSettings):
        return await programs.replay(history, agent, limit_s)
    if history.journal.kind == "local" and not isinstance(agent, AgentSettings):
        return await local_rollouts.replay(history, agent, limit_s)
    return await _replay_loop(history, agent, limit_s)


async def _replay_loop(history: History, loop: Loop | AgentSettings, limit_s: float) -> Verdict:
    """Replay an agent loop's history without sending any call, and report whether it matched."""
    verdict = Verdict(rollout_id=history.rollout_id, outcome=GOES_ON, turns=history.turns)
    server = ReplayServer(history, loop)
    end = await server.replay(limit_s)
    if isinstance(end, Stop):
        if end.outcome == UNREPEATABLE and rerun_reason(history.journal.unrecorded):
            return skipped(history, "matches until it acts outside its journal", RERUN_HINT)
        verdict = _verdict_for_stop(verdict, history, end, limit_s)
    else:
        verdict = _verdict_for_reply(verdict, history, end)
    if server.raised is not None and not (history.finished and verdict):
        return _verdict_for_error(history, server.raised, end)
    return verdict


def _settings_or_function(agent: Any) -> Any:
    """Resolve an agent server or its `app`, which is what uvicorn is given, to its settings."""
    server = agent.gate.part if isinstance(agent, ControlPlane) else agent
    return server.gate.settings if isinstance(server, RunServer) else server


def kinds_played_by(agent: Any) -> set[Kind]:
    """Return the kinds of rollout that this server or function can replay, or raise TypeError."""
    agent = _settings_or_function(agent)
    if isinstance(agent, AgentSettings | ProgramSettings):
        return {"loop" if isinstance(agent, AgentSettings) else "program"}
    if not callable(agent) or inspect.isclass(agent):
        raise TypeError(f"{_EXPECTED}, not a {type(agent).__name__}")
    kinds, problem = set[Kind](), ""
    for kind, arguments in _ARGUMENTS.items():
        try:
            inspect.signature(agent).bind(*arguments)
            kinds.add(kind)
        except (TypeError, ValueError) as error:
            problem = problem or str(error)
    if not kinds:
        raise TypeError(f"{_EXPECTED}; calling it with (task, http) would fail: {problem}")
    return kinds


def _skip_reason(history: History, kinds: Collection[Kind]) -> tuple[str, str] | None:
    """Return the reason and a hint if the history cannot be replayed, or else None."""
    if history.journal == NO_JOURNAL:
        if history.finished:
            return "finished, and no journal was kept", NO_JOURNAL_HINT
        return "no journal", "A restore starts such rollouts from the top, with any code."
    if (kind := history.journal.kind) not in kinds:
        return _OTHER_KIND[kind]
    if any(resumption.kind == RAN_AGAIN for resumption in history.journal.resumptions):
        return "ran again after a crash, so its journal mixes several runs", RERUN_HINT
    try:
        for _ in requests_of(history.journal):
            pass
        if not history.journal.task:
            return "no task was recorded", (
                "Replay a newer snapshot, of a job without record_requests=False."
            )  # fmt: skip
    except ValueError:
        return "the journal is damaged", "Run quiesce verify on the root."
    return None


def _verdict_for_stop(verdict: Verdict, history: History, stop: Stop, limit_s: float) -> Verdict:
    """Complete the check's result with why the replay was stopped before the loop's end."""
    if stop.outcome == GOES_ON:
        return verdict
    verdict = verdict_at(history, stop.outcome, stop.matched_calls, where=stop.where)
    if stop.outcome == TIMED_OUT:
        return verdict_at(
            history, TIMED_OUT, stop.matched_calls, where=stop.where, **timed_out(limit_s)
        )
    if stop.outcome == UNREPEATABLE:
        return evolve(
            verdict, cause=f"the loop {stop.detail.partition(': <')[0]}", hint=UNREPEATABLE_HINT
        )
    assert stop.outcome == DIVERGES
    kept_turns = None if history.finished else turns_in(history, stop.matched_calls)
    return evolve(verdict, kept_turns=kept_turns, **explain_stop(history, stop))


def _verdict_for_reply(verdict: Verdict, history: History, reply: RunReply) -> Verdict:
    """Complete the check's result for a loop that ended, comparing with any saved ending."""
    if not history.finished:
        return verdict
    if is_same_ending(history, reply.result, reply.error):
        return evolve(verdict, outcome=SAME_RESULT)
    return evolve(
        verdict, outcome=OTHER_RESULT, **explain_ending(history, reply.result, reply.error)
    )


def _verdict_for_error(history: History, error: BaseException, end: Stop | RunReply) -> Verdict:
    """Return the check's result for a loop that raised during the replay.

    The result's `kept_turns` is None, because resuming from an earlier turn would not help: the
    loop would get the same responses and raise again.
    """
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    matched_calls = end.matched_calls if isinstance(end, Stop) else len(history.journal.entries)
    kind, where = type(error).__name__, raised_at(error)
    message = masked_error(f"{kind}: {error}").removesuffix(": ")
    return verdict_at(
        history, RAISES, matched_calls, cause=f"raises {kind} {where and 'at '}{where}".rstrip(),
        detail=message, where=where, then=saved_act(history, matched_calls),
        now=Act(ACT_RAISES.what, message),
    )  # fmt: skip
