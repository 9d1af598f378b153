"""Distinguishes an outage from an agent's own failure (W50)."""

from __future__ import annotations

import linecache
import re
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from itertools import starmap
from types import FrameType
from typing import NamedTuple
from urllib.parse import unquote

from attrs import evolve

from quiesce.models.apis import UNKNOWN, api_of, sse
from quiesce.participants.gym.protocol import blame, ends, wire
from quiesce.participants.gym.protocol.ends import Outage, RunError, RunFailed
from quiesce.participants.gym.protocol.model_routes import is_model_path
from quiesce.servers.runs import call_errors
from quiesce.servers.runs.call_errors import verdict_on
from quiesce.servers.runs.calls import (
    UNSENDABLE,
    Outcome,
    error_code_of,
    path_of,
)
from quiesce.storage.journal.journal import REPLY, STEP, Entry, Failure, Record
from quiesce.storage.journal.unrecorded import NEW_SESSIONS
from quiesce.storage.upgrade.replays import DELAYED
from quiesce.util import open_files
from quiesce.util.json_values import json_of, mapping
from quiesce.util.reply import UNPARSABLE, Reply

MAX_FRAMES = 12
MAX_SOURCE_CHARS = 300
_LITERAL = re.compile(r"""(["'])(?:\\.|(?!\1).)*\1?|#.*""")  # or a comment
_KEY_LIKE = re.compile(r"(?=[\w.~+/=@!-]{0,15}\d)[\w.~+/=@!-]{6,}|[\w.~+/=@!-]{16,}")
_POLICY_FAILURES = frozenset({wire.TOKENS_MISSING, wire.GENERATION_FAILED, wire.UNREACHABLE})
OUT_OF_FILES = RunError.of_outage(ends.SANDBOX, f"the agent's process {open_files.SHORTAGE}")
ToolExcuse = Callable[[str, str, int], bool]


class Obstacle(NamedTuple):
    """A failure that no sample has caused. It has no `entry` if its call was not recorded."""

    entry: Entry | None
    error: RunError


def describe_failure(outcome: Outcome, *, model: bool) -> str:
    """Describe a call's server or network failure, or return "" if there was none.

    `model` says whether the call went to the model. An invalid request is no such failure.
    """
    if verdict := verdict_on(outcome):
        return describe_reply(outcome) if verdict in (call_errors.OUTAGE, call_errors.SETUP) else ""
    if isinstance(outcome, Failure):
        return "" if outcome.kind == UNSENDABLE else outcome.kind
    if model and UNPARSABLE in outcome.headers:
        return ""
    if model and wire.MODEL_ERROR in dict(outcome.headers):
        return f"an error with status {outcome.status}"
    if not model and wire.FROM_APP in dict(outcome.headers):
        return ""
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
    shown = list(dict.fromkeys([*own, frames[-1]] if own else frames))[-MAX_FRAMES:]
    return RunError(ends.AGENT_ERROR, message, "\n".join(starmap(_describe_frame, shown)))


def _describe_frame(frame: FrameType, line: int | None) -> str:
    """Format a frame as Python does, but without what may be a key in its source line's texts."""
    file = frame.f_code.co_filename
    if file == "<dynamic-code>":  # cloudpickle has sent a function of the trainer's script.
        file = str(frame.f_globals.get("__file__") or file)
    place = f'  File "{file}", line {line}, in {frame.f_code.co_name}'
    source = linecache.getline(file, line or 0).strip()
    source = _LITERAL.sub(lambda text: _KEY_LIKE.sub("***", text[0]), source)
    return f"{place}\n    {source}" if 0 < len(source) <= MAX_SOURCE_CHARS else place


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
    record: Record, error: RunError | None, obstacle: Obstacle | None
) -> RunError | None:
    """Return the error to report for a finished agent loop, or None if it succeeded.

    `error` is what the loop raised. A server's failure goes first.
    """
    if error is not None and error.kind in ends.OUTAGES:
        return error
    cause = reported_outage(record) or (obstacle.error if obstacle else None)
    if cause is None and error is not None and error.kind == ends.AGENT_ERROR:
        cause = last_refusal(record)
    if cause is None or error is None:
        return cause or error
    return RunError(
        cause.kind, f"{cause.message}; then the loop raised {error.message}", error.frames
    )


def model_obstacle(
    record: Record, messages: Mapping[int, int], error: RunError | None = None
) -> Obstacle | None:
    """Return the first failed call to the policy or a judge that the agent has not overcome.

    Any reaction but getting the same messages answered, such as skipping a turn, changes the
    rollout. `messages` has their keys by call number, and `error` is what the agent raised.
    """
    calls = [
        pair for pair in _completed_calls(record) if pair[0].call or pair[0].number in messages
    ]
    failed = [pair for pair in calls if _is_obstacle(pair[1])]
    if not failed:
        return None
    answered = [entry for entry, outcome in calls if not _is_obstacle(outcome)]
    issued = {event.number: event.issued for event in record.events if event.kind == REPLY}

    def key_of(entry: Entry) -> object:
        return messages.get(entry.number, entry.digest)

    def is_overcome(entry: Entry, outcome: Outcome) -> bool:
        # A request that was sent before this one failed is no reaction to that.
        ranges = entry.preceded_by or ((1, issued.get(entry.number, entry.number)),)
        later = [it for it in answered if not any(a <= it.number <= b for a, b in ranges)]
        if entry.abandoned:  # It may have lost a race.
            later = [other for other in answered if issued.get(other.number, 0) >= entry.number]
        retried = (other for other in later if key_of(other) == key_of(entry))
        if any(other.server == entry.server or _has_succeeded(other) for other in retried):
            return True
        if entry.is_other_host and not verdict_on(outcome):  # Calls are not repeated here.
            return True
        if verdict_on(outcome) == call_errors.NO_ROUTE:
            routes = {other.route for other in later if other.server == entry.server}
            return bool(routes - {entry.route}) or not (error or _generates(entry))
        if verdict_on(outcome) or not is_unsupported(outcome) or needs_repair(entry, outcome):
            return False
        # The agent has only tried out an API, or a wrong set-up has made it raise.
        has_worked = any(other.route == entry.route for other in answered)
        has_ended = error is not None or any(other.committed for other in answered)
        return entry.call is None or (has_ended and not has_worked)

    if not (left := [pair for pair in failed if not is_overcome(*pair)]):
        return None
    first = left[0][0]
    # If a fallback is only busy, then waiting is enough.
    alike = (pair for pair in left if key_of(pair[0]) == key_of(first))
    entry, outcome = min(alike, key=lambda pair: needs_repair(*pair))
    call = _describe_call(entry)
    if needs_repair(entry, outcome):
        return Obstacle(first, RunError(ends.SETUP_ERROR, f"{call} got {describe_reply(outcome)}"))
    if verdict_on(outcome) == call_errors.UNEXPLAINED:
        return Obstacle(first, RunError(ends.TASK_ERROR, f"{call} got {describe_reply(outcome)}"))
    detail = (
        f"{call} failed ({describe_failure(outcome, model=True)}), and no retry of it succeeded"
    )
    cause: ends.Cause = ends.TOOL_SERVER if entry.call is None else ends.MODEL_SERVER
    return Obstacle(first, RunError.of_outage(cause, detail))


def _is_obstacle(outcome: Outcome) -> bool:
    is_lasting = verdict_on(outcome) in (call_errors.NO_ROUTE, call_errors.UNEXPLAINED)
    return is_lasting or bool(describe_failure(outcome, model=True))


def _has_succeeded(entry: Entry) -> bool:
    return entry.outcome is not None and entry.outcome.good and not verdict_on(entry.outcome)


def needs_repair(entry: Entry, outcome: Outcome) -> bool:
    if verdict := verdict_on(outcome):
        return verdict in (call_errors.SETUP, call_errors.NO_ROUTE)
    if entry.call is not None or not isinstance(outcome, Reply):
        return False
    return blame.blame_for(outcome.status, outcome.body.decode(errors="replace")) == blame.SETUP


def is_unsupported(outcome: Outcome) -> bool:
    """Return whether this is how a model server answers on a route that it does not offer."""
    no_tokens = error_code_of(outcome) == wire.TOKENS_MISSING
    return isinstance(outcome, Reply) and (blame.may_lack_route(outcome.status) or no_tokens)


def describe_reply(reply: Outcome) -> str:
    if isinstance(reply, Failure):
        return f"no reply: {reply.kind} {reply.message[: call_errors.SHOWN_CHARS]}".rstrip()
    words = " ".join((blame.error_in(reply.status, reply.body) or "").split())
    words = (
        unquote(dict(reply.headers).get(call_errors.WORDS, "")) or words[: call_errors.SHOWN_CHARS]
    )
    return f"status {reply.status}: {words}"


def last_refusal(record: Record) -> RunError | None:
    """Describe a refusal that was a model's last reply, as the cause of an exception (W83)."""
    last = {pair[0].server: pair for pair in _completed_calls(record) if pair[0].method == "POST"}
    for entry, outcome in last.values():
        if verdict_on(outcome) in (call_errors.REFUSED, *call_errors.FIRST_REFUSALS):
            return RunError(
                ends.TASK_ERROR, f"{_describe_call(entry)} got {describe_reply(outcome)}"
            )
    return None


def with_errors_met(reply: wire.RunReply, record: Record) -> wire.RunReply:
    """Add the server errors that a run has met to its reply, and a refusal of its first call."""
    turns = 0
    met_at = []
    for entry, outcome in _completed_calls(record):
        turns += entry.committed
        verdict = verdict_on(outcome)
        is_5xx = isinstance(outcome, Reply) and outcome.status >= 500
        if is_5xx or verdict in (call_errors.SERVER_ERROR, call_errors.OUTAGE):
            met_at.append(turns)
        elif verdict in call_errors.FIRST_REFUSALS and not reply.turns:
            refusal = f"{_describe_call(entry)} got {describe_reply(outcome)}"
            reply = evolve(reply, refusal=refusal, refused_in=entry.attempt_index)
    if reply.refusal:
        verdicts = {verdict_on(entry.outcome) for entry in record.entries if entry.call}
        unsampled = {call_errors.UNSAMPLED, *call_errors.NOT_THE_SAMPLES}
        reply = evolve(reply, is_unsampled=verdicts <= unsampled)
    if not met_at:
        return reply
    return evolve(reply, resumptions=reply.resumptions | {wire.SERVER_ERROR: tuple(met_at)})


def _generates(entry: Entry) -> bool:
    return api_of(path_of(entry)) is not UNKNOWN or is_model_path(path_of(entry))


def tool_obstacle(
    record: Record,
    messages: Mapping[int, int],
    is_part_of_task: ToolExcuse | None = None,
    must_repeat: Callable[[Entry], bool] = lambda _: True,
) -> Obstacle | None:
    """Return the first call that has met a tool's outage, unless the agent has overcome that.

    It has if any tool later answers the same request.

    Args:
        is_part_of_task: May excuse a tool's "try later", given its server, path and status.
        must_repeat: If this is false for a failed call, then it is enough that the tool later
            answers on that route or after another turn. Merely closing a session is not.
    """
    failing: list[tuple[Entry, Outcome]] = []
    last_turn = 0

    def is_overcome(failed: Entry, later: Entry) -> bool:
        is_equal = later.is_kind(later.server, failed.method, failed.route, failed.digest)
        if failed.server != later.server:
            return is_equal and failed.method == "POST"
        is_on_route = (failed.method, path_of(failed)) == (later.method, path_of(later))
        has_moved_on = (is_on_route or last_turn > failed.number) and not must_repeat(failed)
        return is_equal or has_moved_on or not verdict_on(failed.outcome)

    for entry, outcome in _completed_calls(record):
        last_turn = entry.number if entry.committed else last_turn
        if entry.call or entry.server == STEP or entry.is_other_host or entry.number in messages:
            continue
        is_late = isinstance(outcome, Failure) and entry.revision is not None
        if describe_failure(outcome, model=False) and (verdict_on(outcome) or not is_late):
            failing.append((entry, outcome))
        elif not (isinstance(outcome, Reply) and outcome.status in (404, 410)):  # a lost session
            failing = [pair for pair in failing if not is_overcome(pair[0], entry)]
    first_of_each = {pair[0].server: pair for pair in reversed(failing)}
    for entry, outcome in sorted(first_of_each.values(), key=lambda pair: pair[0].number):
        status = (
            outcome.status
            if isinstance(outcome, Reply) and call_errors.asks_to_wait(outcome)
            else 0
        )
        if not (
            status and is_part_of_task and is_part_of_task(entry.server, path_of(entry), status)
        ):
            detail = (
                f"{_describe_call(entry)} failed ({describe_failure(outcome, model=False)}), and "
                "no retry of it succeeded"
            )
            return Obstacle(entry, RunError.of_outage(ends.TOOL_SERVER, detail))
    return None


def skipped_call(
    record: Record, messages: Mapping[int, int], failed: call_errors.FailedCall
) -> Obstacle | None:
    """Return an outage if a run went back to a failed call, and then did not make it.

    Its agent has remembered the error, as in a cache of scores, so that still shapes the result.
    """
    call = failed.entry
    later = (e for e in record.entries if e.outcome is None or e.attempt_index > call.attempt_index)
    # With new sessions, the same call may have other ids or outputs in it.
    may_differ = failed.messages is None or NEW_SESSIONS in record.unrecorded
    has_called = any(entry.server == call.server and not entry.unused for entry in later)
    if failed.messages in messages.values() or (may_differ and has_called):
        return None
    detail = f"{_describe_call(call)} failed, and the agent did not call it again afterwards"
    return Obstacle(call, RunError.of_outage(ends.TOOL_SERVER, detail))


def reported_outage(record: Record) -> RunError | None:
    """Return the first outage that a call in the journal reports explicitly, if any."""
    return next(filter(None, starmap(_reported, _completed_calls(record))), None)


def _completed_calls(record: Record) -> Iterator[tuple[Entry, Outcome]]:
    """Yield each call with its outcome, except those abandoned without a server failure."""
    for entry in record.entries:
        has_failed = _was_delayed(entry.outcome) or (verdict_on(entry.outcome) and not entry.unused)
        if entry.outcome is not None and (not entry.abandoned or has_failed):
            yield entry, entry.outcome


def _was_delayed(outcome: Outcome | None) -> bool:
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
    """Return whether this is the MCP SDK's error for a `requestState` that it cannot use."""
    if b"invalid_request_state" not in reply.body[:400]:
        return False
    message = mapping(json_of(reply.body) or sse.data_of(reply.body))
    return mapping(message.get("error")).get("data") == {"reason": "invalid_request_state"}


def _describe_call(entry: Entry) -> str:
    """Describe a call for a message, without its query, which may contain a prompt (W29)."""
    return f"{entry.method} {entry.server}{path_of(entry)}"
