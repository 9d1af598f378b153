"""The token-capture row of each model call.

Where tokens are in a reply is known to `formats`; here they become columns that every data plane
takes: lists of whole or finite numbers, numbers, texts.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.data_plane.participant import CaptureSink, Row
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.loose_json import json_of, mapping
from quiesce.participants.gym.protocol.offload import offload_if_long
from quiesce.participants.gym.protocol.reply import whole_number
from quiesce.participants.gym.servers.policy.asking import beside
from quiesce.participants.gym.servers.policy.formats import gaps
from quiesce.participants.gym.servers.policy.formats.fields import first_ids, text_length
from quiesce.participants.gym.servers.policy.formats.reply_format import Output, ReplyFormat
from quiesce.participants.gym.servers.policy.reading import ModelReply
from quiesce.participants.trouble import Trouble

log = logger("quiesce.gym.policy")

ROWS, WITHOUT_TOKENS = "rows", "rows_without_tokens"  # counts in status and commit, since the start
ROW_PAUSES_S = (0.05, 0.5, None)  # tries to write a row, and the pause after each
NO_IDS, NO_LOGPROBS, NO_PROMPT = "token_ids", "logprobs", "prompt_token_ids"
NO_END = "end"
POLICY_VERSION = "x-policy-version"  # reply header of an upstream that knows which weights it has
STAND_IN = -9999.0  # in place of a logprob that is no finite number
# Of a request that has token ids itself.
_PROMPTS = ("prompt_token_ids", "input_ids", "token_ids", "prompt")


class Capture:
    """Puts a row for each model call into the sink. required: a reply without tokens is refused.
    name: of the policy server."""

    def __init__(self, name: str, sink: CaptureSink, *, required: bool) -> None:
        self.required, self.counts = required, {ROWS: 0, WITHOUT_TOKENS: 0}
        self._name, self._sink = name, sink
        self._warned: set[tuple[str, str]] = set()
        self._writing = Trouble(log)

    async def row(self, path: str, request: bytes, answer: ModelReply, version: int) -> Row:
        """Counted; what it lacks is said once for each format. version: of the policy, if the reply
        says none. Raises Refused(tokens_missing)."""
        reply_format, headers = answer.format, dict(answer.reply.headers)
        said = whole_number(headers.get(POLICY_VERSION, ""))
        version = version if said is None else said

        def read() -> tuple[Row, str]:
            holed = bool(beside(lambda: gaps.has_gaps(answer.data, headers)))
            row = row_of(reply_format, request, answer.data, version, has_gaps=holed)
            return row, gaps.HINT if holed else reply_format.hint

        row, hint = await offload_if_long({"asked": request, "said": answer.reply.body}, read)
        if answer.unfinished:
            row = {**row, "missing": f"{row['missing']} {NO_END}".lstrip()}
            hint = "the model server, or a gateway before it, ended the stream early; see its log"
        captured = is_captured(row)
        self.counts[ROWS] += 1
        self.counts[WITHOUT_TOKENS] += not captured
        if captured:
            return row
        missing = row["missing"].replace(" ", ", no ")
        problem = f"{path}: the reply has no {missing}: {hint}"
        if self.required:
            raise Refused(wire.TOKENS_MISSING, problem)
        if (reply_format.name, hint) not in self._warned:
            self._warned.add((reply_format.name, hint))
            log.warning("%s: %s; such rows are marked, this is said once", self._name, problem)
        return row

    async def put(self, key: str, row: Row) -> None:
        """The row is in the sink when this returns. Raises Refused(io_error)."""
        for pause_s in ROW_PAUSES_S:
            try:
                await self._sink.put(key, row)
            except (OSError, TimeoutError) as error:
                if pause_s is None:
                    self._writing.met(f"{self._name}: rows are not written, calls fail", error)
                    raise Refused(wire.IO_ERROR, f"row {key} was not written: {error}") from error
                await asyncio.sleep(pause_s)
            else:
                self._writing.over()
                return


def row_of(
    reply_format: ReplyFormat,
    request: bytes,
    reply: Any,
    policy_version: int,
    *,
    has_gaps: bool = False,
) -> Row:
    """Columns of the row. reply: as JSON; a stream folded into one. has_gaps: its tokens are
    not all that were generated, and are left out.

    token_ids, logprobs: of all choices, one after the other; choice_lengths: how many tokens each
    has. prompt_token_ids: of the prompt that all choices share (one prompt_lengths), or one prompt
    for each choice. logprobs that are not finite: STAND_IN, their positions in nonfinite_at, what
    they were in nonfinite. missing: which of these columns the reply does not give, "" if none.
    policy_version, prompt_chars, completion_chars.
    """
    asked, outputs = mapping(json_of(request)), beside(lambda: reply_format.outputs(reply)) or []
    if has_gaps:
        outputs = [evolve(output, ids=None, logprobs=None) for output in outputs]
    prompts = _prompts(asked, outputs)
    ids = [output.ids or [] for output in outputs]
    logprobs, lost = _logprobs(outputs)
    missing = {
        NO_IDS: not outputs or any(map(_lacks_ids, outputs)),
        NO_LOGPROBS: lost,
        NO_PROMPT: not any(prompts),
    }
    return {
        "prompt_token_ids": [number for prompt in prompts for number in prompt],
        "prompt_lengths": list(map(len, prompts)),
        "token_ids": [number for numbers in ids for number in numbers],
        "choice_lengths": list(map(len, ids)),
        **_finite(logprobs),
        "missing": " ".join(name for name, is_missing in missing.items() if is_missing),
        "policy_version": policy_version,
        "prompt_chars": text_length(asked.get(reply_format.prompt)),
        "completion_chars": sum(output.chars for output in outputs),
    }


def is_captured(row: Row) -> bool:
    """Can it be trained on? The prompt's ids can be made again from its text; these cannot."""
    return not {NO_IDS, NO_LOGPROBS, NO_END} & set(row["missing"].split())


def _lacks_ids(output: Output) -> bool:
    """An empty generation has none, and lacks none."""
    return output.ids is None or (not output.ids and output.chars > 0)


def _prompts(asked: Mapping[str, Any], outputs: Sequence[Output]) -> list[list[int]]:
    """One for all choices, or one for each."""
    prompts = [output.prompt_ids or [] for output in outputs]
    if not any(prompts):
        return [first_ids(asked.get(name) for name in _PROMPTS) or []]
    shared = all(prompt in ([], prompts[0]) for prompt in prompts[1:])
    return prompts[:1] if shared else prompts


def _logprobs(outputs: Sequence[Output]) -> tuple[list[float | None], bool]:
    """Of all choices, and whether they are missing: also where they do not fit the ids."""
    given = [output.logprobs or [] for output in outputs]
    unfit = any(
        output.ids is not None and len(output.ids) != len(logprobs)
        for output, logprobs in zip(outputs, given, strict=True)
    )
    joined = [] if unfit else [number for numbers in given for number in numbers]
    generated = any(output.ids != [] or output.chars for output in outputs)
    return joined, unfit or not outputs or (generated and not joined)


def _finite(logprobs: Sequence[float | None]) -> dict[str, Any]:
    odd = {
        position: "null" if logprob is None else str(logprob)
        for position, logprob in enumerate(logprobs)
        if logprob is None or not math.isfinite(logprob)
    }
    kept = [STAND_IN if position in odd else logprob for position, logprob in enumerate(logprobs)]
    return {"logprobs": kept, "nonfinite_at": list(odd), "nonfinite": " ".join(odd.values())}
