"""Distinguishes an outage from an agent's own failure (W50)."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterator
from itertools import starmap
from types import FrameType
from urllib.parse import unquote

from quiesce.participants import open_files
from quiesce.participants.gym.protocol import blame, ends, wire
from quiesce.participants.gym.protocol.ends import Outage, RunError, RunFailed
from quiesce.participants.gym.servers.runs import retries
from quiesce.participants.gym.servers.runs.calls import (
    DELAYED,
    UNSENDABLE,
    Outcome,
    error_code_of,
    path_of,
)
from quiesce.participants.replay.other_hosts import is_model_path
from quiesce.participants.rollouts.journal import REPLY, STEP, Entry, Failure, Record
from quiesce.participants.rollouts.model_apis import UNKNOWN, api_of
from quiesce.participants.rollouts.reply import UNPARSABLE, Reply

MAX_FRAMES = 12
_POLICY_FAILURES = frozenset({wire.TOKENS_MISSING, wire.GENERATION_FAILED, wire.UNREACHABLE})
OUT_OF_FILES = RunError.of_outage(ends.SANDBOX, f"the agent's process {open_files.SHORTAGE}")
ToolExcuse = Callable[[str, str, int], bool]


def describe_failure(outcome: Outcome, *, model: bool) -> str:
    """Describe a call's server or network failure, or return "" if there was none.

    `model` says whether the call went to the model. An invalid request is no such failure.
    """
    if isinstance(outcome, Failure):
        return "" if outcome.kind == UNSENDABLE else outcome.kind
    if model and UNPARSABLE in outcome.headers:
        return ""
    if verdict_on(outcome):  # `blamed_error` decides about these.
        return ""
    if model and wire.MODEL_ERROR in dict(outcome.headers):
        return f"an error with status {outcome.status}"
    failed = _is_model_failure(outcome) if model else blame.is_tool_unavailable(outcome.status)
    return f"status {outcome.status}" if failed else ""


def _is_model_failure(reply: Reply) -> bool:
    """Return whether the reply is an error that the request itself did not cause."""
    if reply.good:
        return False
    if error_code_of(reply) in _POLICY_FAILURES:
        return True
    return not blame.is_rejection(reply.status, reply.body.decode(errors="replace"))


def error_of(error: BaseException) -> RunError:
    """Classify an exception that has ended a run.

    Task groups and agent frameworks wrap what a tool raises, so its causes and members count too.
    """
    if open_files.is_shortage(error):
        return OUT_OF_FILES
    for item in _nested_errors(error, set()):
        if isinstance(item, RunFailed):
            return item.error
        if isinstance(item, Outage):
            return RunError(item.cause, str(item))
    message = f"{type(error).__name__}: {error}"
    frames = [*traceback.walk_tb(error.__traceback__)]
    first = error
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
        frames += traceback.walk_tb(first.__traceback__)
    if first is not error:
        message += f". The first is {type(first).__name__}: {first}"
    own = [(frame, line) for frame, line in frames if _is_users(frame)]
    # The lines of source are left out, because one may contain a key.
    lines = [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in dict.fromkeys([*own, frames[-1]] if own else frames)
    ]
    return RunError(ends.AGENT_ERROR, message, "\n".join(lines[-MAX_FRAMES:]))


def _is_users(frame: FrameType) -> bool:
    """Return whether a frame is in neither quiesce, the standard library nor an installed one."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_installed = "-packages/" in frame.f_code.co_filename or package == "quiesce"
    return not (is_installed or package in sys.stdlib_module_names)


def _nested_errors(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    """Yield the error, its causes and its group members, skipping the ids in `seen`."""
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for inner in (*members, error.__cause__):
            yield from _nested_errors(inner, seen)


def rollout_error(
    record: Record, error: RunError | None, is_part_of_task: ToolExcuse | None = None
) -> RunError | None:
    """Return the error to report for a finished agent loop, or None if it succeeded.

    `error` is what the loop raised. A server failure found in its journal `record` goes first.
    `is_part_of_task` may excuse a tool's error, given its server, path and status.
    """
    if error is not None and error.kind in ends.OUTAGES:
        return error
    outage = _reported_outage(record) or model_outage(record, error) or _judge_outage(record)
    outage = outage or _tool_outage(record, is_part_of_task)
    outage = outage or blamed_error(
        record, has_raised=bool(error and error.kind == ends.AGENT_ERROR)
    )
    if outage is None or error is None:
        return outage or error
    return RunError(
        outage.kind, f"{outage.message}; then the loop raised {error.message}", error.frames
    )


def model_outage(record: Record, error: RunError | None = None) -> RunError | None:
    """Describe a failed model call that has affected the rollout, if there is one.

    A failure is harmless only if the agent retried the same request with success. Any other
    reaction, such as skipping a turn, changes the rollout. `record` is the rollout's journal, and
    `error` is what the agent raised, if anything.
    """
    calls = [
        (entry, outcome) for entry, outcome in _completed_calls(record) if entry.call is not None
    ]
    issued = {event.number: event.issued for event in record.events if event.kind == REPLY}
    failures = {entry.number: describe_failure(outcome, model=True) for entry, outcome in calls}
    healthy = [entry for entry, _ in calls if not failures[entry.number]]
    last_answer = {(entry.route, entry.digest): entry.number for entry in healthy}
    working_routes = {entry.route for entry in healthy}
    for entry, outcome in calls:
        if not (failure := failures[entry.number]):
            continue
        # An equal request that was sent before this one failed does not count as a retry.
        if last_answer.get((entry.route, entry.digest), 0) > issued.get(entry.number, entry.number):
            continue
        # No outage if the agent only probed for an API, or if a wrong setup made it raise.
        never_worked = is_unsupported(outcome) and entry.route not in working_routes
        if never_worked and (error is not None or any(item.committed for item in healthy)):
            continue
        return RunError.of_outage(
            ends.MODEL_SERVER,
            f"{_describe_call(entry)} failed ({failure}), and no retry of it succeeded",
        )
    return None


def is_unsupported(outcome: Outcome) -> bool:
    """Return whether this is how a model server answers on a route that it does not offer."""
    no_tokens = error_code_of(outcome) == wire.TOKENS_MISSING
    return isinstance(outcome, Reply) and (blame.may_lack_route(outcome.status) or no_tokens)


def verdict_on(outcome: Outcome) -> str | None:
    """Return why `Retries` passed this error on to the agent, if it did."""
    return dict(outcome.headers).get(retries.VERDICT) if isinstance(outcome, Reply) else None


def describe_reply(reply: Reply) -> str:
    words = unquote(dict(reply.headers).get(retries.WORDS, ""))
    words = words or " ".join((blame.error_in(reply.status, reply.body) or "").split())
    return f"status {reply.status}: {words[: retries.SHOWN_CHARS]}"


def blamed_error(record: Record, *, has_raised: bool) -> RunError | None:
    """Return the error of a run whose agent has not got past an error with a verdict (W83)."""
    replies = [pair for pair in _completed_calls(record) if pair[0].method == "POST"]
    for index, (entry, reply) in enumerate(replies):
        if not isinstance(reply, Reply) or (verdict := verdict_on(reply)) is None:
            continue
        answered_later = [
            later
            for later, outcome in replies[index + 1 :]
            if later.server == entry.server and outcome.good and not verdict_on(outcome)
        ]
        if verdict == retries.UNEXPLAINED:
            is_handled = any(later.digest == entry.digest for later in answered_later)
        elif verdict == retries.NO_ROUTE:
            is_handled = not (has_raised or _generates(entry)) or any(
                later.server == entry.server
                and later.route != entry.route
                and verdict_on(outcome) != retries.NO_ROUTE
                for later, outcome in replies[index + 1 :]
            )
        else:
            is_handled = bool(answered_later) or (verdict == retries.REFUSED and not has_raised)
        if not is_handled:
            kind: ends.ErrorKind = (
                ends.SETUP_ERROR if verdict == retries.NO_ROUTE else ends.TASK_ERROR
            )
            return RunError(kind, f"{_describe_call(entry)} got {describe_reply(reply)}")
    return None


def _generates(entry: Entry) -> bool:
    return api_of(path_of(entry)) is not UNKNOWN or is_model_path(path_of(entry))


def _judge_outage(record: Record) -> RunError | None:
    """Describe a failed call to a model among the tools, unless a retry of it succeeded (W84)."""
    last = {
        (entry.server, entry.route, entry.digest): (entry, outcome)
        for entry, outcome in _tool_calls(record)
        if is_model_path(path_of(entry))
    }
    for entry, outcome in last.values():
        if not (failure := describe_failure(outcome, model=True)):
            continue
        if isinstance(outcome, Reply):
            failure = describe_reply(outcome)
            text = outcome.body.decode(errors="replace")
            if blame.blame_for(outcome.status, text) == blame.SETUP:
                return RunError(ends.SETUP_ERROR, f"{_describe_call(entry)} got {failure}")
        if not is_unsupported(outcome):
            return RunError.of_outage(ends.TOOL_SERVER, f"{_describe_call(entry)} got {failure}")
    return None


def _tool_calls(record: Record) -> Iterator[tuple[Entry, Outcome]]:
    for entry, outcome in _completed_calls(record):
        if entry.call is None and entry.server != STEP and not entry.is_other_host:
            yield entry, outcome


def _tool_outage(record: Record, is_part_of_task: ToolExcuse | None) -> RunError | None:
    """Describe a tool server whose last call failed, if there is one."""
    last = {entry.server: (entry, outcome) for entry, outcome in _tool_calls(record)}
    for entry, outcome in last.values():
        answered_late = isinstance(outcome, Failure) and entry.revision is not None
        if (failure := describe_failure(outcome, model=False)) and not answered_late:
            status = outcome.status if isinstance(outcome, Reply) else None
            if status and is_part_of_task and is_part_of_task(entry.server, path_of(entry), status):
                continue
            return RunError.of_outage(
                ends.TOOL_SERVER,
                f"{_describe_call(entry)} failed ({failure}), and no later call to that "
                "server succeeded",
            )
    return None


def _reported_outage(record: Record) -> RunError | None:
    """Return the first outage that a call in the journal reports explicitly, if any."""
    return next(filter(None, starmap(_reported, _completed_calls(record))), None)


def _completed_calls(record: Record) -> Iterator[tuple[Entry, Outcome]]:
    """Yield each call with its outcome, except those abandoned without a server failure."""
    for entry in record.entries:
        if entry.outcome is not None and (not entry.abandoned or _was_delayed(entry.outcome)):
            yield entry, entry.outcome


def _was_delayed(outcome: Outcome) -> bool:
    """Return whether the agent gave up on the call while quiesce retried a failing server."""
    return isinstance(outcome, Failure) and outcome.kind == DELAYED


def _reported(entry: Entry, outcome: Outcome) -> RunError | None:
    """Return the outage that this call's outcome reports explicitly, if any."""
    if _was_delayed(outcome) and entry.call is None:
        return RunError.of_outage(
            ends.TOOL_SERVER, f"{_describe_call(entry)} timed out while it was unreachable"
        )
    if not isinstance(outcome, Reply):
        if outcome.kind == open_files.FAILED_STEP:
            return OUT_OF_FILES
        end = ends.end_of(outcome.message) if outcome.kind == Outage.__name__ else None
        return next((RunError(kind, outcome.message) for kind in ends.OUTAGES if kind == end), None)
    for kind in (ends.TIMEOUT, ends.CRASH):
        if (ends.CULPRIT, kind) in outcome.headers:
            detail = outcome.body.decode(errors="replace").removesuffix(".")
            return RunError(kind, f"{detail}, in {_describe_call(entry)}")
    if entry.call is None and _lost_mcp_question(outcome):
        detail = "rejected the state of its own MCP question, as after a restart or a long pause"
        return RunError.of_outage(ends.TOOL_SERVER, f"{_describe_call(entry)} {detail}")
    reported = next((value for name, value in outcome.headers if name == ends.HEADER), None)
    if reported is None:
        return None
    # A misspelt cause must not turn an outage into a reward.
    cause: ends.Cause = next((item for item in ends.OUTAGES if item == reported), ends.TOOL_SERVER)
    return RunError.of_outage(
        cause, f"{_describe_call(entry)} answered with {ends.HEADER}: {reported[:80]}"
    )


def _lost_mcp_question(reply: Reply) -> bool:
    """Return whether this is the MCP SDK's error for a `requestState` that it cannot use (W72)."""
    return b'"data":{"reason":"invalid_request_state"}' in reply.body[:400]


def _describe_call(entry: Entry) -> str:
    """Describe a call for a message, without its query, which may contain a prompt (W29)."""
    return f"{entry.method} {entry.server}{path_of(entry)}"
