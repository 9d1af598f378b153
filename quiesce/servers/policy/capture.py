"""Builds and stores the token-capture row of each model call.

`quiesce.models.apis` finds the tokens in a reply. This module turns them into columns that every
data plane accepts: numbers, strings, and lists of integers or finite floats.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from array import array
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby
from typing import Any

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import gaps, sse
from quiesce.models.apis.api import Output, VersionSpan
from quiesce.participants.data_plane.packed import PackedRow
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.data_plane.tokens import TOKEN_TYPE
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.offload import offload_if
from quiesce.participants.gym.protocol.weights import UNKNOWN_VERSION
from quiesce.servers.policy import loop_request
from quiesce.servers.policy.loop_request import LoopRequest
from quiesce.servers.policy.request_rewrite import best_effort
from quiesce.servers.policy.response_parser import ModelReply
from quiesce.util.error_log import ThrottledLog
from quiesce.util.json_values import json_of
from quiesce.util.logs import logger
from quiesce.util.reply import Reply, parse_unsigned

log = logger("quiesce.gym.policy")

# Counters since the server's start, reported by `status` and `commit`.
ROWS, WITHOUT_TOKENS = "rows", "rows_without_tokens"
WITHOUT_VERSION = "rows_without_version"
ROW_PAUSES_S = (0.05, 0.5, None)  # the pause after each attempt to write a row
TIMEOUT_TRIES = 20  # Each of those tries is repeated this often while the sink times out.
NO_IDS, NO_LOGPROBS, NO_PROMPT = "token_ids", "logprobs", "prompt_token_ids"
POLICY_VERSION = "x-policy-version"  # reply header in which a model server names its weights

StoreRow = Callable[[CaptureSink, str, PackedRow], Awaitable[None]]

# -- the version of the weights for each token (U8) ------------------------------------------------


@frozen
class CallVersions:
    """The version of the weights when a model call began, and when it ended."""

    first: int
    last: int

    @property
    def certain(self) -> int:
        """The weight version of all the call's tokens, or UNKNOWN_VERSION if it changed midway."""
        return self.first if self.first == self.last else UNKNOWN_VERSION

    def reported_as(self, header: str) -> CallVersions:
        """Return the version that the model server reports, as both the first and the last one.

        `header` is the reply's version header. It is ignored if it is no number, or if the weights
        changed during the call.
        """
        version = parse_unsigned(header)
        changed = self.first != self.last and UNKNOWN_VERSION not in (self.first, self.last)
        return self if version is None or changed else CallVersions(version, version)


def reported_version(reply: ModelReply) -> str:
    """Return the version that the model server names for a reply's last token, or ""."""
    outputs = best_effort(lambda: reply.format.outputs(reply.data)) or []
    names = [output.versions[-1][0] for output in outputs if output.versions]
    return names[-1] if names else dict(reply.reply.headers).get(POLICY_VERSION, "")


def version_columns(outputs: Sequence[Output], call: CallVersions) -> dict[str, Any]:
    """Return the row columns that say which weight version generated each span of tokens."""
    by_output = (version_spans(output.versions, len(output.ids or ()), call) for output in outputs)
    return span_columns(chain.from_iterable(by_output), call)


def span_columns(spans: Iterable[tuple[int, int]], call: CallVersions) -> dict[str, Any]:
    """Return the version columns for these pairs of a weight version and a token count."""
    spans = [span for span in spans if span[1]]
    merged = [
        (version, sum(length for _, length in same))
        for version, same in groupby(spans, key=lambda span: span[0])
    ]
    versions = {version for version, _ in merged} or {call.certain}
    bounds = (call.first if version == UNKNOWN_VERSION else version for version in versions)
    return {
        "policy_version": min(versions) if len(versions) == 1 else UNKNOWN_VERSION,
        "min_policy_version": min(bounds),
        "span_versions": [version for version, _ in merged],
        "span_lengths": [length for _, length in merged],
    }


def version_spans(
    reported: Sequence[VersionSpan], tokens: int, call: CallVersions
) -> Iterator[tuple[int, int]]:
    """Yield (weight version, token count) for each span of a generation's tokens.

    The model server labels each span. If a label is not a number, such as "default", the version is
    inferred from `call`, the versions at the call's start and end.
    """
    if not reported:
        yield call.certain, tokens
    for index, (name, length) in enumerate(reported):
        if (version := parse_unsigned(name)) is not None:
            yield version, length
        elif len(reported) == 1:
            yield call.certain, length
        else:
            ends = {0: call.first, len(reported) - 1: call.last}
            is_ours = call.first != call.last  # otherwise the weights changed unnoticed
            yield (ends.get(index, UNKNOWN_VERSION) if is_ours else UNKNOWN_VERSION), length


# -- rows ------------------------------------------------------------------------------------------


class Capture:
    """Builds a row of token ids and logprobs for each model call, and stores it in the sink.

    The arguments are those of `PolicyServer` with the same names.
    """

    def __init__(
        self, name: str, sink: CaptureSink, *, tokens: str, keep_fields: Iterable[str] = ()
    ) -> None:
        self.required, self._wanted = tokens == "required", tokens == "wanted"
        self.counts = Counter({ROWS: 0, WITHOUT_TOKENS: 0})
        self._name, self._sink = name, sink
        self._paths = loop_request.checked_paths(keep_fields)
        self._warned: set[tuple[str, str]] = set()
        self._given: dict[tuple[object, ...], set[str]] = {}  # by server and kind of call
        self._write_errors = ThrottledLog(log)
        self._puts_in_flight = 0
        self._next_put_ends: asyncio.Event | None = None  # None until the sink has accepted a row

    async def row(
        self, request: LoopRequest, reply: ModelReply, versions: CallVersions
    ) -> PackedRow:
        """Build the row of token ids, logprobs and weight versions for one model call."""
        versions = versions.reported_as(dict(reply.reply.headers).get(POLICY_VERSION, ""))

        def read() -> PackedRow:
            """Extract the row from the reply, with any `keep_fields`."""
            row = build_row(request, reply.data, versions, has_gaps=_has_gaps(reply))
            return self._with_fields(row, request, reply.data, reply.events) if self._paths else row

        return await offload_if(reply.is_long, read)

    def row_of_tokens(self, request: LoopRequest, reply: Reply, output: Output) -> PackedRow:
        """Count a call of token mode, and return its row without versions and finish reason."""
        self.counts[ROWS] += 1
        row = _token_columns(request, [output])
        if not self._paths:
            return row
        if not sse.is_stream(dict(reply.headers)):
            return self._with_fields(row, request, json_of(reply.body), None)
        events = list(map(sse.data_of, sse.split_events(reply.body)))
        return self._with_fields(row, request, None, events)

    def _with_fields(
        self, row: PackedRow, request: LoopRequest, reply: Any, events: Sequence[Any] | None
    ) -> PackedRow:
        """Add the `keep_fields` of a request, and of its parsed reply or events."""
        fields = loop_request.named_fields(self._paths, json_of(request.body), reply, events)
        return {**row, "fields": json.dumps(fields, default=list)}

    def check_complete(self, server: str, reply: ModelReply, row: PackedRow) -> None:
        """Raise Refused(reply_incomplete) if a reply lacks what its server has given such calls.

        Gaps in a stream depend on the sample, so repeating those calls would bias training.
        So does what a reply lacks because its agent has closed it.
        """
        if not (self._wanted or self.required) or _has_gaps(reply) or reply.is_cut:
            return
        lacking = set(row["missing"].split())
        if len(row["nonfinite_at"]) == len(row["logprobs"]) > 1:
            lacking.add(NO_LOGPROBS)
        kind = server, reply.format.name, reply.events is None
        if lost := self._given.get(kind, set()) & lacking:
            raise Refused(
                wire.REPLY_INCOMPLETE,
                f"{server} has returned a reply without {' or '.join(sorted(lost))}, although it "
                "gives those for other calls. Its weights or its kernels may produce NaN",
            )
        if len(row["token_ids"]):
            self._given[kind] = {NO_IDS, NO_LOGPROBS, NO_PROMPT} - lacking

    def check(self, path: str, reply: ModelReply, row: PackedRow) -> None:
        """Count a model call's row, and check that the row has token ids and logprobs.

        If they are missing, warn once per API, or raise Refused(tokens_missing) if they are
        required.
        """
        self.counts[ROWS] += 1
        if is_captured(row):
            return
        self.counts[WITHOUT_TOKENS] += 1
        hint = gaps.HINT if _has_gaps(reply) else reply.format.hint
        missing = row["missing"].replace(" ", ", no ")
        problem = f"The reply to {path} has no {missing}: {hint}"
        if self.required:
            raise Refused(wire.TOKENS_MISSING, problem)
        if self._wanted and (reply.format.name, hint) not in self._warned:
            self._warned.add((reply.format.name, hint))
            log.warning(
                "%s: %s. Such calls are stored without that data, and the `missing` column of "
                "their token rows says so. This is logged only once.",
                self._name,
                problem,
            )

    async def put(self, key: str, row: PackedRow, store: StoreRow) -> None:
        """Store a model call's token row under `key`, with retries. Raises Refused(io_error).

        `store` makes one attempt, and leaves out the tokens that the rollout has stored before.
        """
        self._puts_in_flight += 1
        try:
            await self._put(key, row, store)
        finally:
            self._puts_in_flight -= 1
        if self._next_put_ends is not None:
            self._next_put_ends.set()
        self._next_put_ends = asyncio.Event()

    async def is_stuck(self, timeout_s: float) -> bool:
        """Return whether rows are waiting, and a sink that once worked accepts none in time."""
        if self._puts_in_flight and self._next_put_ends is not None:
            try:
                await asyncio.wait_for(self._next_put_ends.wait(), timeout_s)
            except TimeoutError:
                return bool(self._puts_in_flight)
        return False

    async def _put_retrying_timeouts(self, key: str, row: PackedRow, store: StoreRow) -> None:
        """Write a row, retrying timeouts if the sink has worked before.

        Such a sink is probably just unreachable for now, so its rollouts wait instead of failing.
        """
        for _ in range(TIMEOUT_TRIES if self._next_put_ends is not None else 0):
            with contextlib.suppress(TimeoutError):
                return await store(self._sink, key, row)
        return await store(self._sink, key, row)

    async def _put(self, key: str, row: PackedRow, store: StoreRow) -> None:
        """Write a row, pausing between retries. Raises Refused(io_error) if all fail."""
        for pause_s in ROW_PAUSES_S:
            try:
                await self._put_retrying_timeouts(key, row, store)
            except (OSError, TimeoutError) as error:
                if pause_s is None:
                    self._write_errors.record(
                        f"{self._name} could not write token-capture rows",
                        error,
                        "Model calls fail until it can.",
                    )
                    raise Refused(wire.IO_ERROR, f"row {key} was not written: {error}") from error
                await asyncio.sleep(pause_s)
            else:
                self._write_errors.reset()
                if UNKNOWN_VERSION in row["span_versions"]:
                    self.counts[WITHOUT_VERSION] += 1
                return


def _has_gaps(reply: ModelReply) -> bool:
    """Return whether the reply may omit some of the tokens that were generated."""
    return bool(best_effort(lambda: gaps.has_gaps(reply.data, dict(reply.reply.headers))))


def build_row(
    request: LoopRequest, reply: Any, versions: CallVersions, *, has_gaps: bool = False
) -> PackedRow:
    """Return the row that stores a model call's token ids, logprobs and weight versions.

    specs/wire.md lists its columns.

    Args:
        reply: The parsed reply. A stream must be folded into a single reply.
        has_gaps: Whether the reply omits some generated tokens. If so, the row gets none of them.
    """
    outputs = best_effort(lambda: request.format.outputs(reply)) or []
    if has_gaps:
        outputs = [evolve(output, ids=None, logprobs=None) for output in outputs]
    return {
        **_token_columns(request, outputs),
        "finish_reason": " ".join(request.format.finish_reasons(reply)).strip(),
        **version_columns(outputs, versions),
    }


def _token_columns(request: LoopRequest, outputs: Sequence[Output]) -> PackedRow:
    prompts = _prompts(request, outputs)
    ids = [output.ids or [] for output in outputs]
    logprobs, lost = _logprobs(outputs)
    missing = {
        NO_IDS: not outputs or any(map(_lacks_ids, outputs)),
        NO_LOGPROBS: lost,
        NO_PROMPT: not any(prompts),
    }
    return {
        "prompt_token_ids": _packed(prompts),
        "prompt_lengths": list(map(len, prompts)),
        "token_ids": _packed(ids),
        "choice_lengths": list(map(len, ids)),
        **_finite(logprobs),
        "missing": " ".join(name for name, is_missing in missing.items() if is_missing),
        "routed_experts": json.dumps([output.routed_experts for output in outputs]),
        **request.image_columns,
        "fields": "{}",
        "model": request.model,
        "prompt_chars": request.prompt_chars,
        "completion_chars": sum(output.chars for output in outputs),
    }


def _packed(parts: Iterable[Sequence[int]]) -> array[int]:
    """Join token ids. A single array is not copied."""
    arrays = [part if isinstance(part, array) else array(TOKEN_TYPE, part) for part in parts]
    return arrays[0] if len(arrays) == 1 else array(TOKEN_TYPE, b"".join(arrays))


def is_captured(row: PackedRow) -> bool:
    """Return whether the row has the token ids and logprobs that training needs.

    Prompt ids are not required, because they can be recomputed from the prompt's text.
    """
    return not {NO_IDS, NO_LOGPROBS} & set(row["missing"].split())


def _lacks_ids(output: Output) -> bool:
    """Return whether ids are missing. An empty generation has none, but is complete."""
    return output.ids is None or (not output.ids and output.chars > 0)


def _prompts(request: LoopRequest, outputs: Sequence[Output]) -> list[array[int]]:
    """Return one prompt if all choices share it, and otherwise one for each choice."""
    prompts = [_packed([output.prompt_ids or ()]) for output in outputs]
    if not any(prompts):
        return [_packed([request.prompt_ids or ()])]
    shared = all(not prompt or prompt == prompts[0] for prompt in prompts[1:])
    return prompts[:1] if shared else prompts


def _logprobs(outputs: Sequence[Output]) -> tuple[list[float | None], bool]:
    """Return the logprobs of all choices, and whether they are missing.

    They also count as missing if their number differs from that of the ids.
    """
    by_choice = [output.logprobs or [] for output in outputs]
    mismatched = any(
        output.ids is not None and len(output.ids) != len(logprobs)
        for output, logprobs in zip(outputs, by_choice, strict=True)
    )
    joined = [] if mismatched else [number for numbers in by_choice for number in numbers]
    generated = any(output.ids != [] or output.chars for output in outputs)
    return joined, mismatched or not outputs or (generated and not joined)


def _finite(logprobs: Sequence[float | None]) -> dict[str, Any]:
    """Return the logprob columns, with each non-finite value replaced and listed separately."""
    nonfinite = {
        position: "null" if logprob is None else str(logprob)
        for position, logprob in enumerate(logprobs)
        if logprob is None or not math.isfinite(logprob)
    }
    finite: Any = list(logprobs)
    for position in nonfinite:
        finite[position] = wire.NONFINITE_LOGPROB
    columns = {"nonfinite_at": list(nonfinite), "nonfinite": " ".join(nonfinite.values())}
    return {"logprobs": array("d", finite), **columns}
